"""Helpers that several interop tests share. General helpers are in ``tests.support``."""
