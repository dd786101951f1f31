"""The options that several commands share, and the parsers of their values."""

import inspect
import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Concatenate, Literal, NamedTuple

import typer

from broker_ext.config.data_directory import DATA_VARIABLE, DEFAULT_DATA
from broker_ext.values.amounts import Unit, amount, time_hint

if TYPE_CHECKING:  # commands load what they need when they run
    from storage.encryption.keys import Keyring


DATA_HELP = f"Data directory. Can also be set with {DATA_VARIABLE}."

Kind = Literal["lmdb", "sqlite"]


def directory(text: str | Path) -> Path:
    """Parse the path of a directory. ``Path("")`` would mean the working directory."""
    if text == "":
        raise typer.BadParameter("the path is empty; for the working directory, give .")
    if os.path.exists(text) and not os.access(text, os.R_OK):  # noqa: PTH110 - Path.exists may raise
        raise typer.BadParameter(f"{str(text)!r} is not readable")
    return Path(text)


DataOption = Annotated[
    Path, typer.Option("--data", parser=directory, metavar="DIR", help=DATA_HELP)
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON.")]
LimitOption = Annotated[int, typer.Option(min=1, help="Maximum number of rows.")]
ShardOption = Annotated[
    int | None,
    typer.Option(
        "--shard",
        min=0,
        metavar="N",
        help="Number of the shard, if the broker has shards.",
        show_default=False,
    ),
]
KeyFileOption = Annotated[
    Path | None,
    typer.Option(help="Key file of an encrypted store (see `keygen`).", show_default=False),
]
SealTopicsOption = Annotated[
    bool, typer.Option("--seal-topics", help="Encrypt topic names and filters, too.")
]
KeyEnvOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Environment variable that contains the keys of an encrypted store.",
        show_default=False,
    ),
]


def duration(text: str) -> int:
    """Parse a duration such as 90d or 12h into milliseconds. The unit is required."""
    seconds = amount(text, Unit.SECONDS)
    if seconds is None:
        lacks_unit = amount(f"{text}s", Unit.SECONDS) is not None and text[-1].isdigit()
        hint = f": add a unit, as in {text}s" if lacks_unit else time_hint(text)
        raise typer.BadParameter(f"{text!r} is not a time such as 90d or 12h{hint}")
    return int(seconds * 1000)


class Keys(NamedTuple):
    """The source of an encrypted store's keys.

    file: The path of a key file.
    variable: The name of an environment variable.
    """

    file: Path | None = None
    variable: str | None = None

    def read(self) -> Keyring | None:
        """Return the keys, or None if no source is named. Raises KeysUnusable."""
        from storage.encryption.keys import read_keys  # noqa: PLC0415 - not for `--help`

        return read_keys(file=self.file, variable=self.variable or "")


class StoreOptions(NamedTuple):
    """A data directory, and the encryption keys of its store."""

    data: Path
    keys: Keys


def at_store[**P](command: Callable[Concatenate[StoreOptions, P], None]) -> Callable[..., None]:
    """Decorate a command with the options `--data`, `--key-file` and `--key-env`.

    The command receives their values as a StoreOptions in its first argument.
    """

    @wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        given: dict[str, Any] = {name: kwargs.pop(name) for name in shared}
        command(_store(**given), *args, **kwargs)

    shared = inspect.signature(_store).parameters
    own = list(inspect.signature(command).parameters.values())[1:]
    parameters = [*own, *shared.values()]
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {one.name: one.annotation for one in parameters}
    return run


def _store(
    data: DataOption = DEFAULT_DATA,
    key_file: KeyFileOption = None,
    key_env: KeyEnvOption = None,
) -> StoreOptions:
    if key_file is not None and key_env:
        raise typer.BadParameter("--key-file and --key-env are both given; give one")
    return StoreOptions(data, Keys(key_file, key_env))
