"""The manual's generated page of options matches the settings."""

import re

from broker_ext.config.misplaced_options import SECTIONS
from interop.website.options import MOST_NEEDED, options_page
from tests.support.manual import PAGES


def test_the_page_of_options_is_up_to_date():
    page = (PAGES / "options.md").read_text()
    assert page == options_page(), "run `python -m interop.website.options`"


def listed(text):
    return set(re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE))


def test_the_page_has_the_options_of_amqtt_that_the_broker_knows():
    section = options_page().partition("\n## Options of amqtt")[2].partition("\n## ")[0]
    places = "at the top level of the file", "under the top-level listeners.NAME"
    assert listed(section) == {name for place in places for name in SECTIONS[place]}


def test_the_most_needed_options_exist():
    reference = options_page().partition("\n## Options of amqtt")[2]
    assert {part for name, _ in MOST_NEEDED for part in name.split(".")} <= listed(reference)
