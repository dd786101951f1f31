"""The quick check selects the tests that concern a change, and CI covers each declared Python."""

import re
from pathlib import Path

import pytest
import yaml

from tests.campaigns import MAIN_PATHS, SAMPLED
from tests.quick import CONSISTENCY_CHECKS, ROOT, selection

CHECKS = " ".join(CONSISTENCY_CHECKS)


@pytest.mark.parametrize(
    ("changed", "selected"),
    [
        ("broker_ext/sessions/groups/group.py", f"tests/broker_ext/sessions {CHECKS}"),
        (
            "broker_ext/wire/decoder.py tests/broker_ext/wire/test_random.py",
            f"tests/broker_ext/wire {CHECKS}",
        ),
        ("interop/examples/new.py", "interop/test_examples.py"),
        ("README.md", "interop/test_options_page.py tests/test_promises.py tests/test_readme.py"),
        ("tests/test_deleted.py LICENSE", ""),
    ],
)
def test_changed_files_select_their_tests(changed, selected):
    assert selection(map(Path, changed.split())) == sorted(selected.split())


def test_each_source_folder_selects_tests_of_its_own():
    packages = [*ROOT.glob("broker_ext/*/__init__.py"), *ROOT.glob("storage/*/__init__.py")]
    assert packages
    for package in packages:
        assert set(selection([package.relative_to(ROOT)])) - set(CONSISTENCY_CHECKS), package


def test_the_selection_for_plain_pytest_names_existing_tests():
    for prefix in MAIN_PATHS + SAMPLED:
        file, _, name = prefix.partition("::")
        assert f"def {name}" in (ROOT / file).read_text("utf-8"), prefix


def test_the_workflow_covers_each_declared_python_version():
    declared = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text("utf-8"))
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_bytes())
    assert workflow["jobs"]["test"]["strategy"]["matrix"]["python"] == declared
