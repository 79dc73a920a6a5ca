"""The measurements of `scripts/compare`. Each of its modes is the module of that name."""
