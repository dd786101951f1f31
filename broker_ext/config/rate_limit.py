"""The ``rate_limit`` section of the options."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from broker_ext.config.validation import Bytes, check_number, option_types, read_values, shown

MESSAGES_MIN: Final = 0.001
"""The lowest limit on messages a second."""


@dataclass(frozen=True, slots=True)
class PublishRate:
    """What one client may publish in a second.

    messages_per_second: the maximum message rate of one client. 0 means no limit.
    bytes_per_second: the maximum data rate of one client, counting topics, payloads and properties.
        0 means no limit.
    """

    messages_per_second: float = 0
    bytes_per_second: Bytes = 0

    def __post_init__(self) -> None:
        """Raises ValueError."""
        check_number("messages_per_second", self.messages_per_second or None, MESSAGES_MIN, 10**9)
        check_number("bytes_per_second", self.bytes_per_second, 0, 10**12, Bytes)


UNLIMITED: Final = PublishRate()


@dataclass(frozen=True, slots=True)
class RateLimitSettings:
    """The rates of all clients.

    common: the rate of each client whose user is not in ``users``.
    users: the rate of each client of a user, by the user's name.
    """

    common: PublishRate = UNLIMITED
    users: Mapping[bytes, PublishRate] = field(default_factory=dict)

    def of(self, user: bytes) -> PublishRate:
        """Return the rate of a user's clients."""
        return self.users.get(user, self.common)


def rate_limit_settings(given: Mapping[str, Any]) -> RateLimitSettings:
    """Read the ``rate_limit`` section. Raises ValueError."""
    options = dict(given)
    users = options.pop("users", None) or {}
    common = _override(UNLIMITED, options, "rate_limit")
    if not isinstance(users, dict):
        msg = "rate_limit: users must map the name of each user to its limits, or to off"
        raise ValueError(msg)  # noqa: TRY004 - see broker_ext.config.validation
    return RateLimitSettings(common, dict(_of_user(common, *user) for user in users.items()))


def _of_user(common: PublishRate, name: object, given: object) -> tuple[bytes, PublishRate]:
    if not (isinstance(name, str) and name):
        raise ValueError(f"rate_limit: users has {shown(name)}; a name must be text, in quotes")
    where = f"rate_limit.users.{name}"
    if given is False or given == "off":
        return name.encode(), UNLIMITED
    if not (isinstance(given, dict) and given):
        raise ValueError(f"{where} must have messages_per_second or bytes_per_second, or be off")
    return name.encode(), _override(common, given, where)


def _override(base: PublishRate, given: Mapping[str, Any], where: str) -> PublishRate:
    try:
        return replace(base, **read_values(option_types(PublishRate), given))
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from None
