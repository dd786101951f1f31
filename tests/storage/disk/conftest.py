"""Fixtures of the tests of stores on disk."""

from tests.storage.engine.conftest import files

__all__ = ["files"]
