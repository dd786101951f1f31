"""Tells the user in which section of the YAML a misplaced option belongs."""

from collections.abc import Collection, Mapping
from dataclasses import fields
from typing import Final

from broker_ext.config.access import COMMON_OPTIONS, LISTENER_OPTIONS, JwtOptions
from broker_ext.config.bridges import BridgeOptions, BridgeTopic
from broker_ext.config.cluster import ClusterSettings
from broker_ext.config.rate_limit import PublishRate
from broker_ext.config.shards import ShardSettings
from broker_ext.config.sinks import BridgeSettings, TlsSettings, WebhookSettings
from broker_ext.config.validation import UnknownOption


def option_names(section: type) -> set[str]:
    """Return the names of a dataclass's fields."""
    return {option.name for option in fields(section)}


SECTIONS: Final[Mapping[str, Collection[str]]] = {
    "at the top level of the file": (
        "listeners",
        "plugins",
        "session_expiry_interval",
        "timeout_disconnect_delay",
    ),
    "under the top-level listeners.NAME": (
        "type",
        "bind",
        "max_connections",
        "ssl",
        "certfile",
        "keyfile",
        "cafile",
        "capath",
        "cadata",
    ),
    "under the plugin's access": COMMON_OPTIONS,
    "under the plugin's access.listeners.NAME": LISTENER_OPTIONS.keys() - COMMON_OPTIONS,
    "under the plugin's access.jwt": option_names(JwtOptions),
    "under the plugin's rate_limit": {"users", *option_names(PublishRate)},
    "under the plugin's filters.FILTER": ("expire_after", "keep"),
    "under the plugin's cluster": option_names(ClusterSettings),
    "under the plugin's shards": option_names(ShardSettings),
    "under the plugin's bridges.NAME": option_names(BridgeOptions) - {"name"},
    "in an entry of a bridge's topics": option_names(BridgeTopic),
    "in a webhook sink": option_names(WebhookSettings) - {"name"},
    "in a bridge sink": option_names(BridgeSettings) - {"name"},
    "under the tls of a bridge or sink": option_names(TlsSettings),
}
"""The options of each section. The key describes the section in an error message."""


def with_place(error: ValueError, sections: Mapping[str, Collection[str]]) -> str:
    """Return the text of a configuration error, adding where a misplaced option belongs.

    error: any error of the configuration. Each enclosing section raises a new error with the
        section's name in front, so an UnknownOption is found in the error's context.
    sections: the options of each section, in the form of ``SECTIONS``.
    """
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, UnknownOption):
        cause = cause.__context__
    if cause is None or cause.is_misspelled:
        return str(error)
    places = [place for place, options in sections.items() if cause.name in options]
    if not places:
        return str(error)
    return str(error).replace(cause.advice, f"{cause.name} belongs {', or '.join(places)}")
