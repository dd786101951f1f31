"""The manual's generated page of options matches the settings."""

from interop.website.options import options_page
from tests.support.manual import PAGES


def test_the_page_of_options_is_up_to_date():
    page = (PAGES / "options.md").read_text()
    assert page == options_page(), "run `python -m interop.website.options`"
