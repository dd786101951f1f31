"""The command line `amqtt-durable`.

The module ``application`` assembles all commands. `serve` runs without that module, because
declaring the other commands would delay the start of the broker.

Exit codes:

- 0: success.
- 1: the command failed, a check found damage and did not repair it, or the demo found a broken
  promise.
- 2: wrong arguments.
- 3: the demo could not run.
- 130: the command was interrupted.
"""

import gc
import sys
from typing import TYPE_CHECKING

from broker_ext import check_storage
from broker_ext.cli.command_group import new_app
from broker_ext.cli.serve_command import serve
from broker_ext.system.terminal import use_utf8_in_pipes

if TYPE_CHECKING:
    from broker_ext.cli.application import app

__all__ = ["app", "main"]


def __getattr__(name: str) -> object:
    """Import ``app``, which has all commands, on first use."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from broker_ext.cli.application import app  # noqa: PLC0415 - not for `serve`

    return app


def main() -> None:
    """Entry point of the console script `amqtt-durable`."""
    try:
        check_storage()
    except ImportError as error:
        sys.exit(f"amqtt-durable: {error}")
    use_utf8_in_pipes()
    if sys.argv[1:2] == ["serve"]:
        gc.disable()  # imports create little garbage, yet collections take a tenth of their time
        application = new_app()
        application.command()(serve)
    else:
        from broker_ext.cli.application import app as application  # noqa: PLC0415 - not for `serve`
    application(windows_expand_args=False)  # do not expand * or $ in topics and payloads
