"""The quick check selects the tests that concern a change, and CI covers each declared Python."""

import re
from pathlib import Path

import pytest
import yaml

from tests.quick import ROOT, selection

LAYOUT = "tests/test_layout.py"


@pytest.mark.parametrize(
    ("changed", "selected"),
    [
        ("broker_ext/sessions/groups/group.py", f"tests/broker_ext/sessions {LAYOUT}"),
        (
            "broker_ext/wire/decoder.py tests/broker_ext/wire/test_random.py",
            f"tests/broker_ext/wire {LAYOUT}",
        ),
        ("interop/examples/new.py", "interop/test_examples.py"),
        ("README.md", "interop/test_options_page.py tests/test_promises.py tests/test_readme.py"),
        ("tests/test_deleted.py LICENSE", ""),
    ],
)
def test_changed_files_select_their_tests(changed, selected):
    assert selection(map(Path, changed.split())) == selected.split()


def test_each_source_folder_selects_tests_of_its_own():
    packages = [*ROOT.glob("broker_ext/*/__init__.py"), *ROOT.glob("storage/*/__init__.py")]
    assert packages
    assert not [one for one in packages if selection([one.relative_to(ROOT)]) == [LAYOUT]]


def test_the_workflow_covers_each_declared_python_version():
    declared = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text("utf-8"))
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_bytes())
    assert workflow["jobs"]["test"]["strategy"]["matrix"]["python"] == declared
