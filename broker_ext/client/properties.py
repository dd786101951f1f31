"""The User Properties in which the broker reports on a resume."""

import re
from typing import Final

from paho.mqtt.properties import Properties

from broker_ext.client.errors import GenerationChanged, HistoryUnavailable, ResumeError

_ERRORS: Final = {409: GenerationChanged, 410: HistoryUnavailable}


def user_properties(properties: Properties | None) -> dict[str, str]:
    """Return the first value of each name: the broker's own come before a publisher's."""
    found: dict[str, str] = {}
    for name, value in getattr(properties, "UserProperty", ()):
        found.setdefault(name, value)
    return found


def resume_error(properties: Properties | None) -> ResumeError | None:
    """Return what the ``resume`` property of a CONNACK, SUBACK or DISCONNECT reports, if any."""
    details = user_properties(properties)
    reported = re.fullmatch(r"([0-9]{3}) (.+)", details.pop("resume", ""))
    if reported is None:
        return None
    code = int(reported[1])
    return _ERRORS.get(code, ResumeError)(code, reported[2], details)
