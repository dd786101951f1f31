"""Helpers for the tests of every folder. tests/README.md lists the main helpers."""
