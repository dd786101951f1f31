"""`durable_broker` runs in the event loop of its test, in a project of a user."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.campaign

CONFTEST = 'pytest_plugins = ["broker_ext.testing.fixtures"]\n'
TEST = """
@pytest.mark.{marker}
async def test_{number}(durable_broker):
    assert durable_broker.retained("#") == {{}}
    async with asyncio.timeout(60):
        await durable_broker.publish("a", "1", retain=True)
"""


def passes(folder, markers, *options, conftest=CONFTEST):
    tests = (TEST.format(number=number, marker=one) for number, one in enumerate(markers))
    (folder / "test_user.py").write_text("import asyncio, pytest\n" + "".join(tests))
    (folder / "conftest.py").write_text(conftest)
    command = [sys.executable, "-m", "pytest", *options]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("default", ["test_loop_scope=module", "fixture_loop_scope=session"])
def test_each_scope_of_pytest_asyncio_gets_a_new_broker_in_its_loop(tmp_path, default):
    scopes = ("function", "class", "module", "module", "package", "session")
    markers = ["asyncio", *(f"asyncio(loop_scope={scope!r})" for scope in scopes)]
    passes(tmp_path, markers, "-o", f"asyncio_default_{default}")


def test_anyio_runs_the_fixture_without_pytest_asyncio(tmp_path):
    hidden = "import sys\nsys.modules['pytest_asyncio'] = None\n"
    passes(tmp_path, ["anyio"], "-p", "no:asyncio", "-k", "not trio", conftest=hidden + CONFTEST)
