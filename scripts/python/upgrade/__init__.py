"""The upgrade from the latest release, and the refusal of the one before it."""
