"""The site's search and layout, in a browser that opens the site from disk."""

import html
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote, urlsplit
from urllib.request import url2pathname

import pytest
from selenium.webdriver.common.by import By

from tests.broker_ext.admin.conftest import chromium

__all__ = ["chromium"]

pytestmark = pytest.mark.campaign


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    if built := os.environ.get("TESTS_SITE"):
        return Path(built).resolve().as_uri()
    pytest.importorskip("furo", reason="the extra `docs` is not installed")
    folder = tmp_path_factory.mktemp("site")
    build = [sys.executable, "-m", "interop.website", folder]
    subprocess.run(build, cwd=Path(__file__).parents[1], check=True)
    return folder.as_uri()


@pytest.mark.nightly
def test_the_search_finds_sections(site, chromium):
    def search(query):
        chromium.get(f"{site}/search.html?q={quote(query)}")
        return [item.text for item in chromium.find_elements(By.CSS_SELECTOR, "ul.search li")]

    assert any("410" in result for result in search("410"))
    assert "max_held_bytes" in search("max_held_bytes")[0]
    assert search("") == search("<i>zeppelin") == []
    assert "<i>zeppelin" in chromium.find_element(By.ID, "search-summary").text
    assert search("lost sessions")[0].startswith("Troubleshooting > Lost session")
    chromium.find_element(By.CSS_SELECTOR, "ul.search a").click()
    assert chromium.find_element(By.CSS_SELECTOR, ":target").text.startswith("Lost session")


def test_the_options_fit_the_screen_of_a_phone(site, chromium):
    phone = {"width": 375, "height": 700, "deviceScaleFactor": 1, "mobile": True}
    chromium.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", phone)
    try:
        chromium.get(f"{site}/options.html")
        edges = chromium.execute_script(
            "return [...document.querySelectorAll('td')].map(c => c.getBoundingClientRect().right)"
        )
    finally:
        chromium.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    assert 0 < max(edges) <= phone["width"]


def longest_line_of_code(page):
    code = "".join(re.findall(r"<pre>(.*?)</pre>", page.read_text(encoding="utf-8"), re.DOTALL))
    return max(map(len, html.unescape(re.sub(r"<[^>]*>", "", code)).splitlines()), default=0)


def test_no_code_block_is_cut_off_on_a_laptop(site, chromium):
    """All pages have the same layout, so the test opens only those with the longest lines."""
    laptop = {"width": 1366, "height": 768, "deviceScaleFactor": 1, "mobile": False}
    overflowing = """return [...document.querySelectorAll('pre')]
        .filter(block => block.scrollWidth > block.clientWidth).map(block => block.textContent)"""
    folder = Path(url2pathname(urlsplit(site).path))
    pages = sorted(folder.glob("*.html"), key=longest_line_of_code)[-3:]
    cut_off = []
    chromium.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", laptop)
    try:
        for page in pages:
            chromium.get(page.as_uri())
            cut_off += [(page.name, text) for text in chromium.execute_script(overflowing)]
    finally:
        chromium.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    assert pages
    assert cut_off == []
