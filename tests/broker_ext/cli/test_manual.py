"""The commands and programs of the manual run as they are printed."""

import os
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import yaml
from standardwebhooks import Webhook

from broker_ext.cli.demo.broker import BrokerProcess
from broker_ext.connections.authentication import Accepted, Challenge
from broker_ext.sinks.webhook import sign, signing_key
from tests.support.device import Device
from tests.support.manual import blocks, made_by, sh
from tests.support.processes import run, serving
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

ANYWHERE: Final = ("--bind", "127.0.0.1:0")


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return tmp_path


def test_the_backup_commands_run() -> None:
    """`interop/test_path.py` runs the scheduled backup, whose blocks have headings."""
    backup, *stopped = (one for one in blocks("backup", "sh") if not one.startswith("# "))
    assert len(stopped) == 4
    with serving(*ANYWHERE):
        sh(backup)
    for text in stopped:
        sh(text)


def test_the_encryption_commands_change_the_key_of_the_configured_store(folder: Path) -> None:
    """Run the page below ``folder``. Only root can give the key file to another user."""
    service_user = os.getuid() or 65534

    def local(text: str) -> str:
        text = text.replace("chown amqtt ", f"chown {service_user} ")
        return re.sub(r"(?<=[ =])/", "./", text)

    create, *later = map(local, blocks("encryption", "sh"))
    (config,) = map(local, blocks("encryption", "yaml"))
    (folder / "broker.yaml").write_text(config)
    (options,) = yaml.safe_load(config)["plugins"].values()
    key_file, store = Path(options["seal_key_file"]), ("--data", options["data"])

    sh(create)
    old_keys = key_file.read_text()
    with serving(*ANYWHERE, "--config", "broker.yaml"):
        assert run("publish", "sensors/1", "21.5", "--retain", *store).code == 0
        sh("".join(later))
    assert key_file.stat().st_uid == service_user

    new_key = key_file.read_text().removesuffix(old_keys)
    assert new_key
    key_file.write_text(new_key)
    checked = run("check", *store, "--key-file", str(key_file))
    assert checked.code == 0, checked.err
    assert f"encrypted with: {new_key.split()[0]}\n" in checked.out


def test_readme_serves_the_configuration_that_it_prints(folder: Path) -> None:
    readme = str(Path(__file__).parents[3] / "README")  # a wheel does not have it
    (config,) = blocks(readme, "yaml")
    (folder / "broker.yaml").write_text(config)
    (command,) = [text for text in blocks(readme, "sh") if "--config" in text]
    sh(f"{command.strip()} --check-config", typed="open sesame\n")
    assert (folder / "passwd").read_text().startswith("sensor-1:")


@pytest.mark.skipif(shutil.which("curl") is None, reason="there is no curl here")
def test_calls_of_the_admin_api() -> None:
    (text,) = blocks("metrics", "sh")
    Path("passwd").touch()
    options = {"broker_ext.DurableSessionPlugin": {"access": {"password_file": "passwd"}}}
    Path("broker.yaml").write_text(yaml.safe_dump({"plugins": options}))
    with serving(*ANYWHERE, "--admin", "127.0.0.1:0", "--config", "broker.yaml") as broker:
        dashboard = re.findall(r"http://\S+", broker.line)[0]
        sh(text.replace("http://127.0.0.1:8080", dashboard).replace("curl", "curl -f"))
    assert Path("passwd").read_text().startswith("sensor-7:")


def test_the_webhook_example_verifies_signatures() -> None:
    is_genuine = made_by("webhooks", "is_genuine")
    secret, now_s = b"a secret of 24 bytes ...", int(time.time())
    headers = {"webhook-id": "1", "webhook-timestamp": str(now_s)}
    headers["webhook-signature"] = sign([b"another one", secret], "1", now_s, b"{}")
    assert is_genuine(headers, b"{}", secret)
    assert not is_genuine(headers, b"{ }", secret)
    assert not is_genuine({**headers, "webhook-timestamp": str(now_s - 999)}, b"{}", secret)


def test_the_secret_of_the_manual_works_with_the_reference_library(folder: Path) -> None:
    (command,) = blocks("webhooks", "sh")
    sh(command)
    line, now_s = (folder / "webhook.secret").read_text().strip(), int(time.time())
    headers = {"webhook-id": "1", "webhook-timestamp": str(now_s)}
    headers["webhook-signature"] = sign([signing_key(line.encode())], "1", now_s, b"[1]")
    assert Webhook(line).verify(b"[1]", headers) == [1]


async def test_the_authentication_method_example_accepts_only_its_token() -> None:
    method = made_by("mqtt", "Token")
    exchange = method.authentication_exchange(None, client_id="dev")
    assert await exchange.proceed(None) == Challenge(b"your token?")
    assert await exchange.proceed(b"open sesame") == Accepted(b"alice")
    assert await exchange.proceed(b"please") is None


def broker_with_followers(folder: Path, *followers: str) -> BrokerProcess:
    plugins = yaml.safe_load(blocks("followers", "yaml")[0])["plugins"]
    plugins["broker_ext.DurableSessionPlugin"]["data"] = "data"
    plugins |= {follower: {} for follower in followers}
    plugins["amqtt.plugins.authentication.AnonymousAuthPlugin"] = {"allow_anonymous": True}
    return BrokerProcess(folder, plugins)


def test_programs_that_follow_the_history(folder: Path) -> None:
    for module, program in (("dashboard", "Dashboard"), ("mail", "Mail")):
        text = next(text for text in blocks("followers", "python") if f"class {program}(" in text)
        (folder / f"{module}.py").write_text(text)
    with broker_with_followers(folder, "dashboard.Dashboard", "mail.Mail") as broker:
        broker.start()
        with Device(broker.port, "publisher", clean=True) as publisher:
            publisher.deliver("sensors/1", b"two")
        printed = {"sensors/1 two", "mail: on fire"}
        wait_until(lambda: printed <= set(broker.log.read_text().splitlines()))


def test_the_plugins_of_the_page_followers_report_exceptions_and_the_worker_goes_on(folder):
    dashboard, mail = blocks("followers", "python")[1:]
    (folder / "dashboard.py").write_text(dashboard.replace("print(", "float(text); print("))
    (folder / "mail.py").write_text(
        mail.replace('worker("mail")', 'worker("mail", retry_delays_ms=(1,))')
        + """
class FailingOnce(Mail):
    async def work(self):
        self.worker.claim = self.fail_once(self.worker.claim, StoreUnavailable("disk full"))
        self.send = self.fail_once(self.send, ConnectionError("no mail server"))
        await super().work()

    def fail_once(self, function, *errors):
        errors = list(errors)

        async def call(*arguments, **options):
            if errors:
                raise errors.pop()
            return await function(*arguments, **options)

        return call
"""
    )
    with broker_with_followers(folder, "dashboard.Dashboard", "mail.FailingOnce") as broker:
        broker.start()
        with Device(broker.port, "publisher", clean=True) as publisher:
            publisher.deliver("sensors/1", b"n/a")
        texts = "the dashboard has stopped", "no mail server", "mail: on fire"
        wait_until(lambda: all(text in broker.log.read_text() for text in texts))
