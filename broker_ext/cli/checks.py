"""The health checks that are not ok, as `problems`, `top` and `history` show them."""

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from broker_ext.admin.client import readiness
from broker_ext.admin.errors import NoAnswer
from broker_ext.cli.printing import escaped

if TYPE_CHECKING:
    from broker_ext.admin.responses import LossReport, ProblemReport, QueueRow

TIMEOUT_S: Final = 10.0
UNANSWERED: Final = {"name": "health", "state": "warning", "reason": "the checks do not answer"}


def unhealthy_checks(data: Path) -> list[dict[str, Any]]:
    """Ask the broker for the checks that warn or fail.

    The checks read the store. If the store does not answer, the rest of a command must still work.
    """
    try:
        checks = readiness(data, TIMEOUT_S)["checks"]
    except NoAnswer:
        return [UNANSWERED]
    return [check for check in checks if check["state"] != "ok"]


def check_line(check: dict[str, Any]) -> str:
    """Describe the result of one check."""
    shard = f" of shard {check['shard']}" if "shard" in check else ""
    return f"{check['state']:7} {check['name']}{shard}: {escaped(check['reason'])}"


def check_lines(checks: Iterable[dict[str, Any]], shown: set[str]) -> list[str]:
    """Describe the checks that add something to a command's output.

    shown: The kinds of problem, and the names of checks, that the command shows in more detail.
    """
    return [check_line(one) for one in checks if set(one.get("problems", [one["name"]])) - shown]


def shown_by_problems(report: ProblemReport) -> set[str]:
    """Return the kinds that a result of the operation ``problems`` lists."""
    return {problem["kind"] for problem in report["problems"]}


def shown_by_losses(losses: LossReport, queues: Iterable[QueueRow]) -> set[str]:
    """Return the names of the checks whose finding ``loss_lines`` describes."""
    shown = {"sinks" for queue in queues if queue["trouble"]}
    if losses["near_limit"] and losses["near_limit"]["limit"] in {"max_bytes", "max_messages"}:
        shown.add("sessions")
    if losses.get("parked"):
        shown.add("parked")
    return shown
