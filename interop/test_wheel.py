"""Each command and program of the manual has a test, and these tests pass on an installed wheel."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import warnings
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
CLI = "tests/broker_ext/cli/test_manual.py"
ACCESS = "tests/broker_ext/access/test_manual.py"
BROWSER = "tests/broker_ext/access/test_browser.py"
RESUME = "interop/test_checked_resume.py"
FOLLOWERS = "interop/test_followers.py"
DIAGNOSIS = "tests/broker_ext/cli/test_diagnosis.py"
HOSTED = "interop/test_hosted_programs.py"
HTTP = "tests/broker_ext/cli/test_http_plugin.py"
INLINE = "interop/test_inline_manual.py"
INSTALL = "interop/test_install.py"
LOGIN = "tests/broker_ext/access/test_login_function.py"
MODEL = "interop/test_troubles.py::test_the_model_rejects_each_bad_payload_and_ignores_other_fields"
PATH = "interop/test_path.py"
TUTORIAL = "interop/test_tutorial.py"

RUN_BY = {
    "README": (7, [TUTORIAL, CLI, INLINE]),
    "access": (2, [ACCESS, HTTP]),
    "acl": (2, [PATH]),
    "amqtt": (1, [INLINE]),
    "attach": (7, [PATH]),
    "backup": (7, [CLI, PATH]),
    "batches": (1, [INLINE]),
    "commander": (
        5,
        [
            "interop/test_commander.py::test_the_programs_of_the_manual_are_as_printed",
            "interop/test_commander_manual.py",
            "interop/test_web_commands.py::test_the_example_runs_as_the_manual_prints_it",
        ],
    ),
    "commands": (6, [PATH, "interop/test_commands_manual.py"]),
    "cluster": (6, ["tests/broker_ext/cluster/test_manual.py", "interop/test_remote.py"]),
    "containers": (3, [TUTORIAL, HOSTED]),
    "dashboard": (1, [INLINE]),
    "delayed": (3, [INLINE, "interop/test_delayed_manual.py"]),
    "devices": (2, [PATH]),
    "edits": (
        1,
        ["interop/test_monitoring.py::test_the_commands_for_parked_backlogs_run_as_printed"],
    ),
    "embedding": (5, [PATH, ACCESS]),
    "encryption": (3, [CLI]),
    "followers": (
        4,
        [
            CLI,
            "interop/test_fleet.py",
            f"{RESUME}::test_the_backend_survives_a_kill_before_its_first_row_and_ends_at_a_409",
            f"{FOLLOWERS}::test_a_backend_of_the_manual_survives_kills_and_ends_at_a_409",
        ],
    ),
    "frameworks": (4, [HOSTED, "interop/test_django.py"]),
    "handlers": (1, [INLINE]),
    "install": (2, [INSTALL]),
    "irrigation": (4, ["interop/test_irrigation.py"]),
    "libraries": (1, ["interop/test_offline_member.py"]),
    "logins": (4, [PATH]),
    "metrics": (1, [CLI]),
    "monitoring": (1, ["interop/test_monitoring.py::test_prometheus_can_read_the_copied_token"]),
    "mosquitto": (
        3,
        [
            "interop/test_import_mosquitto.py::test_a_secured_fleet_moves_unchanged",
            "interop/test_mosquitto.py::test_a_device_moves_and_misses_nothing",
        ],
    ),
    "mqtt": (1, [CLI]),
    "production": (7, [INSTALL, PATH]),
    "proxies": (1, [ACCESS, f"{BROWSER}::test_nginx_runs_as_the_manual_prints_it"]),
    "receiving": (5, [PATH, INLINE, MODEL]),
    "remote": (7, [PATH]),
    "replay": (2, [PATH, INLINE]),
    "shards": (4, ["tests/broker_ext/shards/test_manual.py"]),
    "silence": (2, [INLINE]),
    "sleeping": (
        1,
        ["interop/test_sleeping_device.py::test_each_wake_gets_its_command_and_the_retained_flag"],
    ),
    "standalone": (3, ["interop/test_standalone.py"]),
    "subscribe": (3, [INLINE]),
    "testing": (4, [ACCESS, INLINE]),
    "tls": (1, [ACCESS]),
    "tokens": (1, [ACCESS]),
    "troubleshooting": (2, [f"{DIAGNOSIS}::test_commands_of_the_troubleshooting_page"]),
    "tutorial": (14, [PATH]),
    "users": (
        3,
        [ACCESS, HTTP, f"{LOGIN}::test_the_program_of_the_manual_keeps_its_function_in_a_test"],
    ),
    "webhooks": (2, [CLI]),
}
"""For each page: how many blocks of sh, Python and JavaScript it has, and the tests that run them.

`.ci/run` runs the README's installation, and `smoke.py` a shorter demo than the page `cluster`. No
test has a Docker engine: the commands for Compose run outside a container. `tests/test_readme.py`
reads the YAML blocks.
"""
MANUAL_TESTS = sorted({test for _, named in RUN_BY.values() for test in named})


def test_each_block_of_the_manual_has_a_test():
    """A new block needs a test that runs it as printed. Then count it in RUN_BY.

    A new program also needs a row in test_troubles.py or test_login_recipes.py.
    """
    pages = [ROOT / "README.md", *(ROOT / "broker_ext" / "docs").glob("*.md")]
    fence = re.compile(r"^ *```(?:sh|bash|console|python|js)$", re.MULTILINE)
    found = Counter(page.stem for page in pages for _ in fence.findall(page.read_text()))
    assert found == {page: count for page, (count, _) in RUN_BY.items()}


@pytest.mark.campaign
@pytest.mark.timeout(2400)
def test_the_manual_runs_from_a_wheel(tmp_path, capfd):
    """The wheel gets an environment of its own, which borrows the dependencies of this one. The
    tests run in a copy of the checkout that has no source."""
    environment, copy = tmp_path / "venv", tmp_path / "copy"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
    python = environment / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", python]
    wheel = os.environ.get("TESTS_WHEEL", ROOT)  # `.ci/run` has built the wheel already
    subprocess.run([*pip, "install", "-q", "--no-deps", wheel], check=True)
    (packages,) = environment.glob("lib/*/site-packages")
    borrowed = (path for path in sys.path if Path(path).name == "site-packages")
    (packages / "dependencies.pth").write_text("\n".join(borrowed))
    for program in Path(sysconfig.get_path("scripts")).iterdir():
        if program.name == "nats-server":
            (environment / "bin" / program.name).symlink_to(program)
    for folder in ("tests", "interop"):
        shutil.copytree(ROOT / folder, copy / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / file, copy)
    where = [python, "-c", "import broker_ext; print(broker_ext.__file__)"]
    assert subprocess.check_output(where, cwd=copy, text=True).startswith(str(packages))
    check_types(python, tmp_path)
    run = [python, "-m", "pytest", "-n0", "--tb=short", *MANUAL_TESTS]
    ran = subprocess.run(run, cwd=copy, env=os.environ | {"TESTS_WHEEL": str(wheel)}, check=False)
    output = capfd.readouterr().out
    if ran.returncode:
        pytest.fail(output, pytrace=False)
    for skipped in re.findall(r"^SKIPPED .*", output, re.MULTILINE):
        warnings.warn(skipped, stacklevel=1)  # pytest hides the output of a test that passes


def check_types(python, folder):
    """Strict mypy accepts the FastAPI example, and finds a misspelt method in it."""
    if find_spec("mypy") is None:  # it belongs to the extra `lint`
        warnings.warn("the types of the example are not checked without mypy", stacklevel=1)
        return
    example = (ROOT / "interop" / "examples" / "web_readings.py").read_text()
    (folder / "right.py").write_text(example)
    (folder / "wrong.py").write_text(example.replace("broker.lifespan", "broker.lifspan"))
    check = [python, "-m", "mypy", "--strict", "--no-error-summary", "right.py", "wrong.py"]
    found = subprocess.run(check, cwd=folder, capture_output=True, text=True, check=False)
    (line,) = found.stdout.splitlines()
    assert re.match(r'wrong\.py:\d+: error: "DurableBroker" has no attribute "lifspan"', line)
