"""The site's search, in a browser that opens the site from disk."""

import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest
from selenium.webdriver.common.by import By

from tests.broker_ext.admin.conftest import chromium

__all__ = ["chromium"]

pytestmark = pytest.mark.campaign


@pytest.mark.timeout(300)
def test_the_search_finds_sections(tmp_path, chromium):
    pytest.importorskip("furo", reason="the extra `docs` is not installed")
    build = [sys.executable, "-m", "interop.website", tmp_path]
    subprocess.run(build, cwd=Path(__file__).parents[1], check=True)

    def search(query):
        chromium.get(f"{tmp_path.as_uri()}/search.html?q={quote(query)}")
        return [item.text for item in chromium.find_elements(By.CSS_SELECTOR, "ul.search li")]

    assert any("410" in result for result in search("410"))
    assert "max_held_bytes" in search("max_held_bytes")[0]
    assert search("") == search("<i>zeppelin") == []
    assert "<i>zeppelin" in chromium.find_element(By.ID, "search-summary").text
    assert search("lost sessions")[0].startswith("Troubleshooting > Lost session")
    chromium.find_element(By.CSS_SELECTOR, "ul.search a").click()
    assert chromium.find_element(By.CSS_SELECTOR, ":target").text.startswith("Lost session")
