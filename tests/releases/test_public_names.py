"""A program finds the public names, and the shipped examples need no other names."""

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.releases.declarations import PACKAGES

ROOT = Path(__file__).parents[2]


def test_dir_lists_the_public_names_without_importing_them():
    source = (
        "import sys, broker_ext\n"
        "assert set(broker_ext.__all__) <= set(dir(broker_ext))\n"
        "assert not {'amqtt', 'storage'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", source], cwd=ROOT, check=True)


@pytest.mark.campaign
def test_mypy_rejects_a_misspelt_import(tmp_path):
    pytest.importorskip("mypy")
    program = tmp_path / "program.py"
    program.write_text("from broker_ext import InlineMesage, InlineMessage\n")
    options = ["--config-file=", "--follow-imports=skip", f"--cache-dir={tmp_path}"]
    command = [sys.executable, "-m", "mypy", *options, "broker_ext/__init__.py", program]
    checked = subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True)
    assert re.findall(r'has no attribute "(\w+)"', checked.stdout) == ["InlineMesage"]


def test_the_examples_and_the_manual_import_only_public_names():
    files = [*ROOT.glob("interop/examples/**/*.py"), *ROOT.glob("broker_ext/docs/*.md")]
    pattern = re.compile(r"^ *from ((?:broker_ext|storage)\S*) import (\([^)]*|.+)", re.MULTILINE)
    imports = [found for file in files for found in pattern.findall(file.read_text("utf-8"))]
    assert imports
    for module, names in imports:
        assert module in PACKAGES
        assert set(re.findall(r"\w+", names)) <= set(import_module(module).__all__)
