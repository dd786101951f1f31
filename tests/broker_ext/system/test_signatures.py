from functools import partial, wraps

import pytest

from broker_ext.system.signatures import signature_of


@pytest.mark.parametrize("kind", ["function", "partial", "method", "wrapped", "object"])
def test_no_annotation_runs(kind):
    evaluated = []

    def function(self, session: evaluated.append("annotation")): ...

    @wraps(function)
    def wrapper(*_): ...

    plugin = type("Plugin", (), {"check": function, "wrapped": wrapper, "__call__": function})()
    given = {
        "function": function,
        "partial": partial(function, None),
        "method": plugin.check,
        "wrapped": plugin.wrapped,
        "object": plugin,
    }
    assert [*signature_of(given[kind], follow_wrapped=True).parameters][-1] == "session"
    assert evaluated == []
