"""A pytest plugin that keeps plain ``pytest`` short, by deciding which tests are campaigns.

The markers of a test decide, and README.md explains them. Two kinds of test need no marker: those
that use Chromium, and those that repeat on LMDB what another case tests on SQLite.
"""

import re

import pytest

LEFT_OUT = "not campaign"
"""The marker expression of plain ``pytest``."""

OPTIONAL_PACKAGES = {"django", "fastapi", "flask", "gmqtt", "psycopg", "psycopg_pool", "selenium"}
"""What test modules import from the extra `campaigns`."""


def runs_whole_project(config):
    return config.args_source == config.ArgsSource.TESTPATHS


def thorough_tests_are_campaigns(config):
    """They are, except in the usual run of named folders. So ``-m campaign FOLDER`` finds them."""
    return runs_whole_project(config) or config.option.markexpr != LEFT_OUT


def pytest_ignore_collect(collection_path, config):
    """Do not import a module whose tests are all left out. It may need the extra `campaigns`."""
    if config.option.markexpr != LEFT_OUT or not collection_path.match("test_*.py"):
        return None
    text = collection_path.read_text("utf-8")

    def module_has(marker):
        return re.search(rf"^pytestmark = (\[[^\]]*)?pytest\.mark\.{marker}\b", text, re.MULTILINE)

    is_thorough = module_has("thorough") and "mark.main_path" not in text
    if module_has("campaign") or (is_thorough and thorough_tests_are_campaigns(config)):
        return True
    return None


class Module(pytest.Module):
    """Lets ``-k`` and ``-m`` work without the extra `campaigns`. Plain ``pytest`` still fails if a
    module needs that extra, because the module's quick tests would otherwise run nowhere."""

    def collect(self):
        try:
            return super().collect()
        except self.CollectError as error:
            missing = getattr(error.__cause__, "name", None)
            if missing in OPTIONAL_PACKAGES and self.config.option.markexpr != LEFT_OUT:
                pytest.skip(f"needs {missing}: pip install '.[campaigns]'")
            raise


def pytest_pycollect_makemodule(module_path, parent):
    return Module.from_parent(parent, path=module_path)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    collected = {(item.parent, item.name) for item in items}
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        function, bracket, parameters = item.name.partition("[")
        on_sqlite = function + bracket + parameters.replace("lmdb", "sqlite")
        is_repeated = on_sqlite != item.name and (item.parent, on_sqlite) in collected
        if is_repeated and "each_store" not in markers:
            item.add_marker(pytest.mark.nightly)
        is_thorough = "thorough" in markers and "main_path" not in markers
        if (
            item.get_closest_marker("nightly")
            or "chromium" in item.fixturenames
            or (is_thorough and thorough_tests_are_campaigns(config))
        ):
            item.add_marker(pytest.mark.campaign)
