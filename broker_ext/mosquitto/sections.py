"""Groups the directives of mosquitto.conf by scope: broker, listener, plugin or bridge."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from broker_ext.mosquitto import directives as known
from broker_ext.mosquitto.conf import Directive
from broker_ext.mosquitto.translation import Translation


@dataclass(eq=False, slots=True)
class MosquittoPlugin:
    """A plugin that Mosquitto loads.

    directive: the line that loads the plugin.
    library: the file name of the plugin.
    options: the ``plugin_opt_`` lines, by the name after that prefix.
    """

    directive: Directive
    library: str
    options: dict[str, Directive] = field(default_factory=dict)


class Section(dict[str, Directive]):
    """The directives in force for the broker, or for one listener.

    plugins: the plugins that are in force there.
    """

    def __init__(self) -> None:
        super().__init__()
        self.plugins: list[MosquittoPlugin] = []

    def flag(self, name: str, *, default: bool = False) -> bool:
        return self[name].flag() if name in self else default

    def number(self, name: str, default: int, low: int = 0, high: int = 0xFFFF_FFFF) -> int:
        return self[name].number(low, high) if name in self else default

    def paths(self, *names: str) -> dict[str, str]:
        return {name: str(self[name].path()) for name in names if name in self}


class BridgeSection(Section):
    """The directives of one bridge.

    topics: the bridge's ``topic`` lines.
    """

    def __init__(self) -> None:
        super().__init__()
        self.topics: list[Directive] = []


class Sections:
    """A whole configuration. The section of a listener or a bridge ends with its file.

    directives: the lines of the configuration, in Mosquitto's order.
    out: gets the directives that have no effect, or no counterpart here.
    broker: the section of the broker.
    listeners: the section of each listener.
    plugins: all plugins that are loaded, whether a listener uses them or not.
    bridges: the section of each bridge.
    Raises ValueError.
    """

    def __init__(self, directives: Sequence[Directive], out: Translation) -> None:
        self.broker = Section()
        self.listeners: list[Section] = []
        self.plugins: list[MosquittoPlugin] = []
        self.bridges: list[BridgeSection] = []
        self._out = out
        self._default = Section()
        self._current: dict[Path, Section] = {}
        self._named_plugins: dict[str, MosquittoPlugin] = {}
        for directive in directives:
            self._add(directive)
        if self.is_per_listener and known.OF_SECURITY & self.broker.keys():
            late = self.broker["per_listener_settings"]
            raise ValueError(f"{late} must come before the other security settings")
        self._add_default_listener()

    @property
    def is_per_listener(self) -> bool:
        """Whether each listener has security settings of its own."""
        return self.broker.flag("per_listener_settings")

    def _add(self, directive: Directive) -> None:
        name = known.ALIASES.get(directive.name, directive.name)
        if name == "listener":
            self._current[directive.file] = Section()
            self.listeners.append(self._current[directive.file])
        listener = self._current.get(directive.file, self._default)
        if name in {"port", "bind_address"}:
            self._set(self._default, name, directive)
        elif name in known.OF_LISTENER or (name in known.OF_SECURITY and self.is_per_listener):
            self._set(listener, name, directive)
        elif name in known.OF_BROKER | known.OF_SECURITY:
            self._set(self.broker, name, directive)
        elif name in known.OF_BRIDGE:
            self._add_to_bridge(name, directive)
        elif name in known.OF_PLUGINS:
            self._add_plugin(name, directive, listener)
        elif name.startswith(known.PLUGIN_OPTIONS) and self.plugins:
            self._set(self.plugins[-1].options, name.partition("_opt_")[2], directive)
        else:
            self._drop_unsupported(directive)

    def _set(self, section: dict[str, Directive], name: str, directive: Directive) -> None:
        if name in section:
            self._out.drop(section[name], "a later line replaces it")
        section[name] = directive

    def _add_to_bridge(self, name: str, directive: Directive) -> None:
        if name == "connection":
            self.bridges.append(BridgeSection())
        elif not self.bridges or self.bridges[-1]["connection"].file != directive.file:
            self._out.drop(directive, "it stands before the first `connection` of its file")
            return
        if name == "topic":
            self.bridges[-1].topics.append(directive)
        else:
            self._set(self.bridges[-1], name, directive)

    def _add_plugin(self, name: str, directive: Directive, listener: Section) -> None:
        words = directive.words()
        if name == "plugin_use":
            if words[0] not in self._named_plugins:
                raise ValueError(f"{directive} names a plugin that no plugin_load has loaded")
            listener.plugins.append(self._named_plugins[words[0]])
            return
        plugin = MosquittoPlugin(directive, words[-1].replace("\\", "/").rpartition("/")[2])
        self.plugins.append(plugin)
        if name == "plugin_load":
            self._named_plugins[words[0]] = plugin
        elif name == "plugin" and self.is_per_listener:
            listener.plugins.append(plugin)
        else:
            self.broker.plugins.append(plugin)

    def _drop_unsupported(self, directive: Directive) -> None:
        name = directive.name
        if name in known.NO_RESTRICTION and directive.flag() == known.NO_RESTRICTION[name]:
            return
        if name.startswith(known.PLUGIN_OPTIONS):
            self._out.drop(directive, known.PLUGIN)
        elif reason := known.HARMLESS.get(name):
            self._out.drop(directive, reason)
        else:
            reason = known.RESTRICTING.get(name, "it is unknown, and may restrict access")
            self._out.drop(directive, reason, widens=True)

    def _add_default_listener(self) -> None:
        if not self.listeners or {"port", "bind_address"} & self._default.keys():
            self.listeners.insert(0, self._default)
            return
        for directive in self._default.values():
            self._out.drop(directive, "it stands before the first `listener` of its file")
