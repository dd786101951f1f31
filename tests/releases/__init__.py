"""Tests that the stores and public names of each release still work. See ``record.py``."""
