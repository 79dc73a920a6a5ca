"""Upgrades from earlier releases, and downgrades to them."""
