"""Kills a command at a chosen step. Each child process imports this module, so keep it small."""

import os
import signal
import sys
from functools import partial
from itertools import count

from tests.support.processes import OURS, forking


def _run_until_killed(calls, arguments):
    left = count(calls, -1)

    def guarded(original, *given, **options):
        if next(left) == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*given, **options)

    for name in ("replace", "rename", "link", "mkdir", "rmdir"):
        setattr(os, name, partial(guarded, getattr(os, name)))
    sys.argv = ["amqtt-durable", *arguments]
    OURS()


def is_killed(calls, *arguments):
    """Run a command that gets SIGKILL before its nth call that changes a directory."""
    process = forking.Process(target=_run_until_killed, args=(calls, list(map(str, arguments))))
    process.start()
    process.join()
    assert process.exitcode in {0, -signal.SIGKILL}
    return bool(process.exitcode)
