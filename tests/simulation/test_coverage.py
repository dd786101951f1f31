"""The options, constants and quotations that the simulation lists match the broker and its docs.

Each run of the simulation draws random values for options and internal constants. Its oracle checks
what the clients received, and cites a sentence of the documentation for each exception that it
allows.
"""

from __future__ import annotations

import pkgutil
from pathlib import Path

import pytest

import broker_ext
from broker_ext.config.settings import OPTIONS
from tests.simulation import campaign, crowds, swarm
from tests.simulation.oracle import manual

assert campaign.KINDS, "each kind has cited its sentences"


def test_each_option_is_drawn_or_irrelevant_for_a_reason():
    drawn = {option for _, options in swarm.FEATURES.values() for option in options}
    listed = [*drawn - {"session_expiry_interval"}, *swarm.ELSEWHERE, *swarm.IRRELEVANT]
    assert sorted(listed) == sorted(OPTIONS), "see tests/simulation/swarm.py"


@pytest.mark.parametrize("constant", [*swarm.CONSTANTS, *crowds.PAGES])
def test_constant_that_is_drawn_exists(constant):
    module, _, name = constant.rpartition(".")
    assert isinstance(pkgutil.resolve_name(f"{module}:{name}"), int | float)


@pytest.mark.parametrize("sentence", manual.SENTENCES, ids=lambda sentence: sentence.name)
def test_sentence_that_the_oracle_cites_is_in_its_source(sentence):
    path = sentence.source if "/" in sentence.source else f"broker_ext/docs/{sentence.source}.md"
    text = (Path(broker_ext.__file__).parents[1] / path).read_text()
    assert sentence.text in " ".join(text.split())
