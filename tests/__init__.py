"""The test suite. See README.md in this folder."""

import sys

# Show the values in a failed assertion of a helper module, too. The manual's build imports from
# this package, and must not need pytest.
if pytest := sys.modules.get("pytest"):
    pytest.register_assert_rewrite(
        "interop.support",
        "tests.broker_ext",
        "tests.releases",
        "tests.resume",
        "tests.storage",
        "tests.support",
    )
