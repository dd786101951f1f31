"""Finds the data directory of a command, and the keys of its store.

The order of precedence is the same as for `serve`: `--data`, the option `data` in the file of
`--config`, the variable AMQTT_DURABLE_DATA, and the default. The file's key options apply unless
`--key-file` or `--key-env` is given. Relative paths start in the working directory, unless a
running broker is found beside the file.
"""

import inspect
import os
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.models import CommandInfo

from broker_ext.admin.client import readiness
from broker_ext.admin.errors import CannotOperate, NoBroker
from broker_ext.config.data_directory import DATA_VARIABLE, DEFAULT_DATA, default_data
from storage.system.paths import exists

ConfigOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Read the data directory and the key options from the broker's configuration file.",
    ),
]


def locate_data(app: typer.Typer, *, takes_config: bool = True) -> None:
    """Make each command that has `--data`, but no `--config`, look up its directory and keys.

    takes_config: Whether the option `--config` is added to these commands.
    """
    for command in _commands(app):
        assert command.callback is not None
        parameters = inspect.signature(command.callback).parameters
        if "data" in parameters and "config" not in parameters:
            command.callback = _located(command.callback, takes_config=takes_config)


def _commands(app: typer.Typer) -> Iterator[CommandInfo]:
    yield from app.registered_commands
    for group in app.registered_groups:
        assert group.typer_instance is not None
        yield from _commands(group.typer_instance)


def _located(command: Callable[..., Any], *, takes_config: bool) -> Callable[..., Any]:
    @wraps(command)
    def run(*, context: typer.Context, config: Path | None = None, **given: Any) -> Any:
        file = _ConfigFile(config)
        source = context.get_parameter_source("data")
        is_unnamed = source is not None and source.name == "DEFAULT"
        if is_unnamed:
            if context.info_name != "restore":  # `restore` creates a missing directory
                file.find_running_broker()
            given["data"] = file.data()
        if "key_env" in given and not (given["key_file"] or given["key_env"]):
            given["key_file"] = file.path("seal_key_file")
            # The variable may be unset, because some commands, such as `backup`, need no keys.
            if (variable := file.text("seal_key_env")) in os.environ:
                given["key_env"] = variable
        try:
            return command(**given)
        except CannotOperate as error:
            if is_unnamed and (hint := _hint(error, given["data"], config)):
                raise CannotOperate(f"{error}; {hint}") from error
            raise

    keyword = inspect.Parameter.KEYWORD_ONLY
    parameters = list(inspect.signature(command).parameters.values())
    parameters.append(inspect.Parameter("context", keyword, annotation=typer.Context))
    if takes_config:
        option = inspect.Parameter("config", keyword, annotation=ConfigOption, default=None)
        parameters.append(option)
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {one.name: one.annotation for one in parameters}
    return run


def _is_missing(data: Path) -> bool:
    """Whether a directory is known to be missing. The command itself reports any other error."""
    try:
        return not exists(data)
    except OSError:
        return False


def _hint(error: CannotOperate, data: Path, config: Path | None) -> str:
    """Return advice if a command may have failed because it ran in the wrong working directory."""
    if data.is_absolute() or str(data) not in str(error):
        return ""
    if config is None:
        is_missing = data == DEFAULT_DATA and _is_missing(data)
        advice = f"name the data directory with --config, --data or {DATA_VARIABLE}"
        return advice if is_missing else ""
    if not (_is_missing(data) or isinstance(error, NoBroker)):
        return ""
    return (
        f"the path {str(data)!r} is relative to the working directory: if the broker "
        f"was started elsewhere, pass --data, or set an absolute `data` in {config}"
    )


class _ConfigFile:
    """This plugin's options in an optional configuration file. Raises CannotOperate.

    Only the requested options are expanded and checked, because an operator's shell may lack the
    secrets of the broker's environment.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._base = Path()
        self._options: dict[str, Any] = {}
        if file is not None:
            from broker_ext.config.yaml_file import our_options, read_config  # noqa: PLC0415 - PyYAML

            try:
                self._options = our_options(read_config(file, expands=False))
            except ValueError as error:
                raise CannotOperate(str(error)) from error

    def data(self) -> Path:
        """Return the data directory of a broker that was started with this file."""
        return self.path("data") or self._base / default_data()

    def find_running_broker(self) -> None:
        """Resolve relative paths from the file's folder, if a broker is running there.

        This applies only if the data directory is missing from the working directory. A stopped
        store beside the file is never chosen, because that would be a guess.
        """
        if self._file is None or self.data().is_absolute() or not _is_missing(self.data()):
            return
        folder = self._file.absolute().parent
        try:
            readiness(folder / self.data())
        except NoBroker:
            return
        self._base = folder

    def text(self, option: str) -> str:
        """Return the value of an option, or "" if it has none."""
        if option not in self._options:
            return ""
        from broker_ext.config import environment  # noqa: PLC0415 - only with a file

        value = self._options[option]
        if not isinstance(value, str):
            raise CannotOperate(f"{self._file}: {option} must be text")
        if self._options.get(environment.OPTION) is not True:
            return value
        try:
            return environment.expand(value, os.environ)
        except ValueError as error:
            raise CannotOperate(f"{self._file}: {option}: {error}") from error

    def path(self, option: str) -> Path | None:
        """Return the path that an option names, or None if the option is not set."""
        text = self.text(option)
        return self._base / Path(text).expanduser() if text else None
