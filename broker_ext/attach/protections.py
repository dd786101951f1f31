"""Finds the protections that a program's configuration names, and that its broker lacks.

Only the names are compared, because a path may be relative to another working directory.
"""

from collections.abc import Mapping
from dataclasses import fields
from typing import Final

from broker_ext.config.access import AccessSettings, ListenerAccess
from broker_ext.config.marks import MARK
from broker_ext.config.review import ListenerOptions
from broker_ext.config.settings import Settings

type Protections = Mapping[str, set[str]]
"""The protecting options and plugins that are in force on each listener, by listener name."""
NO_PROTECTIONS: Final[Protections] = {}

_OPTIONS: Final = {one.name for one in fields(ListenerAccess) if MARK in one.metadata} - {
    "allow_anonymous",
    "key_password_file",
}


def protections_of(
    settings: Settings, listeners: ListenerOptions, plugins: set[str]
) -> Protections:
    """Return the protections of a configuration.

    plugins: the names of the plugins that check logins or topics.
    """
    found = {}
    for name, listener in listeners.items():
        access = (settings.access or AccessSettings()).of(name)
        found[name] = plugins | {option for option in _OPTIONS if getattr(access, option)}
        if access.admits_anonymous is False:
            found[name].add("allow_anonymous: false")
        if listener.get("ssl", listeners["default"].get("ssl")):
            found[name].add("ssl")
    return found


def check_protections(of_program: Protections, of_broker: Protections) -> None:
    """Raise ValueError if the broker lacks a protection.

    If the broker has no listener of the same name, any listener may have the protection. A listener
    that only the broker has needs the options that all of the program's listeners have.
    """
    anywhere = {one for names in of_broker.values() for one in names}
    everywhere = _OPTIONS.intersection(*of_program.values()) if of_program else set()
    for listener, wanted in {**dict.fromkeys(of_broker, everywhere), **of_program}.items():
        if missing := wanted - of_broker.get(listener, anywhere):
            raise ValueError(
                f"the program's configuration protects listener {listener!r} with "
                f"{', '.join(sorted(missing))}, but the running broker does not. Put these "
                "settings into the file of `amqtt-durable serve --config`, restart the broker, "
                "and give the program the same file. If you have removed a setting on purpose, "
                "restart the program"
            )
