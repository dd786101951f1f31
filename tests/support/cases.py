"""Chooses the cases of a costly test that run for each merge."""

import pytest


def nightly_except(kept, values):
    """Return the values as parameters. Those that are not in ``kept`` are marked ``nightly``."""
    assert set(kept) <= set(values)
    return [pytest.param(one, marks=() if one in kept else pytest.mark.nightly) for one in values]
