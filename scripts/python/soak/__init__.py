"""The soaks of `scripts/soak`."""
