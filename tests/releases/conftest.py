"""Rewrites the assertions of the helpers, too."""

import pytest

pytest.register_assert_rewrite("tests.releases.traffic")
