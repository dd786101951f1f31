"""Fixtures for the tests of the admin API and the dashboard."""

import os
import shutil

import pytest

from tests.broker_ext.admin.dashboard import PHONE
from tests.broker_ext.conftest import broker, disk, durable_broker

__all__ = ["broker", "chromium", "disk", "durable_broker"]


@pytest.fixture(scope="session")
def chromium():
    """A headless Chromium."""
    webdriver = pytest.importorskip("selenium.webdriver")
    browser, driver = shutil.which("chromium") or shutil.which("google-chrome"), "chromedriver"
    if not (browser and shutil.which(driver)):
        pytest.skip("chromium and chromedriver are not on PATH")
    options = webdriver.ChromeOptions()
    options.binary_location = browser
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    for argument in ("--headless=new", "--disable-dev-shm-usage", "--window-size=1200,1000"):
        options.add_argument(argument)
    for feature in ("background-networking", "component-update", "sync", "quic", "gpu"):
        options.add_argument(f"--disable-{feature}")
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # its sandbox does not work for root
    started = webdriver.Chrome(options, webdriver.ChromeService(shutil.which(driver)))
    yield started
    started.quit()


@pytest.fixture
def phone(chromium):
    """Chromium with the screen of a phone."""
    chromium.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", PHONE)
    yield chromium
    chromium.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
