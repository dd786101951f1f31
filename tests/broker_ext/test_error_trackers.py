"""P13: no log record leads an error tracker to a variable of the broker."""

import asyncio
import json
import logging
import re
import subprocess
import sys
import threading
import traceback
from pathlib import Path

import pytest

from broker_ext.system.log_frames import LOGGERS, protect_logs

pytestmark = pytest.mark.promise("P13")

ROOT = Path(__file__).parents[2]
SECRET = "correct-horse"  # noqa: S105
log = logging.getLogger("amqtt_durable.access")


class Tracker(logging.Handler):
    """Notes each line, and all texts in the variables of the logging call's stack."""

    def __init__(self):
        super().__init__()
        self.lines, self.texts, self.threads = [], [], set()

    def emit(self, record):
        self.lines.append(self.format(record))
        self.threads.add(threading.current_thread())
        for frame, _ in traceback.walk_stack(sys._getframe()):
            self.texts += [one for one in frame.f_locals.values() if isinstance(one, str)]


@pytest.fixture
def tracker(monkeypatch):
    protect_logs()
    monkeypatch.setattr(log, "handlers", [Tracker()])
    return log.handlers[0]


def refuse(password, level=logging.ERROR):
    log.log(level, "refused %d", len(password))


def test_every_logger_of_the_source_is_protected():
    sources = [*(ROOT / "broker_ext").rglob("*.py"), *(ROOT / "storage").rglob("*.py")]
    text = "".join(source.read_text(encoding="utf-8") for source in sources)
    names = set(re.findall(r'getLogger\("(amqtt_durable.*?)"\)', text))
    assert names == {name for name in LOGGERS if name.startswith("amqtt_durable")}


async def test_a_log_handler_runs_in_the_event_loop_in_order_but_not_on_the_callers_stack(tracker):
    refuse(SECRET)
    refuse("", logging.WARNING)
    await asyncio.sleep(0)
    assert tracker.lines == ["refused 13", "refused 0"]
    assert tracker.threads == {threading.current_thread()}
    assert SECRET not in tracker.texts


async def test_a_critical_line_does_not_wait_for_the_event_loop(tracker):
    refuse(SECRET, logging.CRITICAL)
    assert (tracker.lines, SECRET in tracker.texts) == (["refused 13"], False)


def test_a_line_from_outside_an_event_loop_is_handled_at_once(tracker):
    refuse(SECRET)
    assert (tracker.lines, SECRET in tracker.texts) == (["refused 13"], False)


async def test_a_text_stream_gets_the_whole_traceback_at_once_but_no_variable(caplog):
    def failure(password, cause=None):
        try:
            raise KeyError(len(password)) from cause  # noqa: TRY301
        except KeyError as error:
            return error

    protect_logs()
    member, context = failure(SECRET), failure(SECRET)
    error = failure(SECRET, ExceptionGroup("several", [member]))
    error.__context__, context.__context__ = context, error
    lines = "".join(traceback.format_exception(error)).splitlines()
    expected = "\n".join(line for line in lines if "^^" not in line)
    log.error("failed", exc_info=error)
    assert expected in caplog.text
    for one in (caplog.records[0].exc_info[2], member.__traceback__, context.__traceback__):
        assert (dict(one.tb_frame.f_locals), one.tb_frame.f_back, one.tb_next) == ({}, None, None)


@pytest.mark.campaign
@pytest.mark.unix_socket
def test_sentry_gets_each_failure_and_the_variables_of_a_handler_but_no_secret(tmp_path):
    command = [sys.executable, "-m", "tests.broker_ext.tracked_program", str(tmp_path), SECRET]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    events = {line: json.loads(line)["logentry"]["formatted"] for line in done.stdout.splitlines()}
    assert [message for event, message in events.items() if SECRET in event] == []
    messages = "\n".join(events.values())
    assert messages.count("the login function has raised ConnectionRefusedError") == 2
    for part in (
        "the plugin's own line",
        "CONNECT of b'plugin' failed",
        "re-authentication of b'token' failed",
        "the attached program's log says why",
        "all logins are refused",
    ):
        assert part in messages
    assert '"function": "authenticate"' in done.stdout
    assert '''"reading": "'eighteen'"''' in done.stdout


MAILS_ERRORS = """
import logging, sys
import django
from django.conf import settings
from django.core import mail
from django.utils.log import AdminEmailHandler
from broker_ext.system import log_frames

settings.configure(ADMINS=[("Admin", "admin@example.com")], SECRET_KEY="unused")
django.setup()
log = logging.getLogger("amqtt_durable.access")
log.addHandler(AdminEmailHandler(True, "django.core.mail.backends.locmem.EmailBackend"))
log_frames.HANDLE_S = 60
log_frames.protect_logs()

def check_login(password):
    raise ConnectionError("no database")

try:
    check_login(sys.argv[1])
except ConnectionError:
    log.exception("failed")
print(mail.outbox[0].body, mail.outbox[0].alternatives)
"""


@pytest.mark.campaign
def test_django_mails_a_logged_exception_without_its_variables():
    command = [sys.executable, "-c", MAILS_ERRORS, SECRET]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert "in check_login" in done.stdout, done.stderr
    assert SECRET not in done.stdout
