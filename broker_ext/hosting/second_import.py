"""Finds the objects that exist twice because a module has imported the running script.

Python runs ``main.py`` as ``__main__``. If a module says ``from main import broker``, Python runs
the file again as ``main``, and that module adds its handlers to a broker that is never started.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any


def duplicates_of[T](value: T, kind: type[T]) -> Iterator[T]:
    """If a variable of the script has this value, yield the variable's value in other imports."""
    imports = _imports_of_script()
    names = {name for variables in imports for name, one in variables.items() if one is value}
    for variables in imports:
        for name in names:
            if isinstance(other := variables.get(name), kind) and other is not value:
                yield other


def _imports_of_script() -> list[dict[str, Any]]:
    """Return a copy of the script's global variables, for each time that the script has run."""
    file = getattr(sys.modules.get("__main__"), "__file__", None)
    if file is None:
        return []
    script = Path(file)
    return [
        vars(module).copy()
        for name, module in sys.modules.copy().items()
        if name.rpartition(".")[2] in ("__main__", script.stem)
        and Path(getattr(module, "__file__", None) or "").resolve() == script.resolve()
    ]
