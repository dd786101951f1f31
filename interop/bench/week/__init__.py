"""The production setup with a week of kept readings."""
