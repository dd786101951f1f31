"""pyproject.toml makes a warning from our source fail the test that causes it."""

import warnings

import pytest


@pytest.mark.parametrize("module", ["broker_ext", "broker_ext.access.tokens", "storage.disk.store"])
@pytest.mark.parametrize("category", [DeprecationWarning, UserWarning, RuntimeWarning])
def test_a_warning_from_the_source_is_an_error(module, category):
    with pytest.raises(category):
        warnings.warn_explicit("outdated", category, "source.py", 1, module)
