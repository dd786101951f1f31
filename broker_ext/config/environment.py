"""Expands ``${NAME}`` and ``${NAME:-DEFAULT}`` in YAML values from environment variables.

References are replaced after the file is parsed, so a variable cannot add an option.
"""

import re
from collections.abc import Mapping
from typing import Final

OPTION: Final = "expand_env"
"""The option of the plugin that switches references on. Without it, ``${`` is ordinary text."""
UNSET: Final = "options left out by expand_env"
"""The entry that the YAML reader adds to the plugin's options if ``${NAME:-}`` had no value.

The entry lists the paths of those options, so that ``broker_ext.config.review`` sees them as empty.
"""

REFERENCE: Final = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)(?::-((?:(?!\$\{)[^}])*))?\}")
_TOKEN: Final = re.compile(rf"{REFERENCE.pattern}|\$?\$\{{")


def expand(text: str, environment: Mapping[str, str]) -> str:
    """Replace each reference in a text, and ``$${`` with ``${``.

    A trailing newline in a variable is ignored, because ``echo`` adds one.

    Raises ValueError if a variable without a default is unset or empty: an empty ``acl_file`` would
    silently mean no ACL. The error names the variable, but never its value (P13).
    """

    def replacement(found: re.Match[str]) -> str:
        name, default = found[1], found[2]
        if found[0] == "$${":
            return "${"
        if name is None:
            raise ValueError("a reference is ${NAME} or ${NAME:-DEFAULT}; write $${ for a plain ${")
        value = environment.get(name, "").rstrip("\r\n") or default
        if value is None:
            state = "empty" if name in environment else "not set"
            raise ValueError(
                f"the environment variable {name} is {state}; set it, or give a default as in"
                f" ${{{name}:-DEFAULT}}"
            )
        return value

    return _TOKEN.sub(replacement, text)


def refuse_references(value: object, path: str = "") -> None:
    """Raise ValueError for a reference in the options of a program, where nothing expands it."""
    if isinstance(value, dict):
        for name, item in value.items():
            refuse_references(item, f"{path}.{name}" if path else str(name))
    elif isinstance(value, list | tuple):
        for item in value:
            refuse_references(item, path)
    elif isinstance(value, str) and "${" in value:
        raise ValueError(
            f"{path} has ${{...}}, which would be used as plain text: pass the value from "
            f"os.environ, or give DurableSessionPlugin `{OPTION}: false` to keep the text"
        )
