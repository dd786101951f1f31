"""The exploration catches each deliberate fault, and names the broken promise.

A mutation patches a bug into the broker. ``explore`` then runs a scenario under the given number of
event orders, and returns the first violation. This shows that the exploration's checks can fail.
"""

import pytest

from tests.exploration.explore import explore
from tests.exploration.mutations import MUTATIONS
from tests.exploration.scenarios import SCENARIOS

pytestmark = pytest.mark.campaign

SEED = 1
"""Fixed even at night, because another seed may miss a fault."""


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # in a broken broker
@pytest.mark.parametrize("mutation", MUTATIONS.values(), ids=MUTATIONS.keys())
@pytest.mark.promise("P4")
def test_a_deliberate_fault_breaks_its_promise(mutation, monkeypatch):
    mutation.patch(monkeypatch)
    scenario = SCENARIOS[mutation.scenario]
    # a short search samples the single delays, which a long search tries in order
    violation = explore(scenario, 100, SEED).violation or explore(scenario, 3000, SEED).violation
    assert f"{mutation.promise}: " in violation
