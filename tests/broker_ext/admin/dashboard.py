"""Opens the dashboard in Chromium."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

from tests.broker_ext.admin.http_api import Operator, admin_listener_of
from tests.support.mqtt import Broker
from tests.support.waiting import TIMEOUT_S

# Modules with quick tests import this module, and must not need the extra `campaigns`.
with suppress(ModuleNotFoundError):
    from selenium.common.exceptions import StaleElementReferenceException
    from selenium.webdriver.common.by import By
    from selenium.webdriver.common.keys import Keys
    from selenium.webdriver.remote.webdriver import WebDriver
    from selenium.webdriver.support.wait import WebDriverWait

EVIL: Final = "<img src=x onerror='document.title=1'><script>document.title=1</script>"


class Page:
    """Drives the dashboard as a user would. Each action waits until its element is there."""

    def __init__(self, driver: WebDriver) -> None:
        self.driver = driver

    def until(self, condition: Callable[[], Any]) -> Any:
        return WebDriverWait(self.driver, TIMEOUT_S, 0.02, [StaleElementReferenceException]).until(
            lambda _: condition()
        )

    def shows(self, text: str, within: str = "body") -> None:
        """Wait for a text."""
        self.until(lambda: text in self.text(within))

    def text(self, within: str) -> str:
        script = "return document.querySelector(arguments[0])?.innerText ?? ''"
        return str(self.driver.execute_script(script, within))

    def rows(self, within: str) -> list[list[str]]:
        """The cells of each row of a table, as soon as it has some."""
        script = """
            const rows = document.querySelectorAll(arguments[0] + " tbody tr");
            return [...rows].map((row) => [...row.children].map((cell) => cell.innerText));
        """
        found: list[list[str]] = self.until(lambda: self.driver.execute_script(script, within))
        return found

    def click(self, words: str) -> None:
        """Click on a link or a button."""

        def found() -> Any:
            there = self.driver.find_elements(By.CSS_SELECTOR, "a, button")
            return next((one for one in there if one.text == words), None)

        self.until(found).click()

    def type(self, name: str, text: str) -> None:
        field = self.until(lambda: self.driver.find_element(By.NAME, name))
        self.until(field.is_displayed)
        field.clear()
        field.send_keys(text + Keys.ENTER)


@asynccontextmanager
async def opened(
    broker: Broker, folder: Path, driver: WebDriver, path: str = "/"
) -> AsyncIterator[tuple[Page, Operator]]:
    """Open the dashboard. On exit, check that the browser has logged no script error."""
    page = Page(driver)
    async with admin_listener_of(broker, folder) as operator:
        driver.get_log("browser")
        await asyncio.to_thread(driver.get, operator.listener.url + path)
        yield page, operator
        told = [line["message"] for line in driver.get_log("browser")]
        told = [message for message in told if "the server responded with" not in message]
        assert told == []
        await asyncio.to_thread(driver.get, "about:blank")
