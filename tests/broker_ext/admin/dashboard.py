"""Opens the dashboard in Chromium."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from tests.broker_ext.admin.http_api import Operator, admin_listener_of
from tests.support.mqtt import Broker
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S

# Modules with quick tests import this module, and must not need the extra `campaigns`.
with suppress(ModuleNotFoundError):
    from selenium.common.exceptions import StaleElementReferenceException, TimeoutException
    from selenium.webdriver.common.action_chains import ActionChains
    from selenium.webdriver.common.by import By
    from selenium.webdriver.common.keys import Keys
    from selenium.webdriver.remote.webdriver import WebDriver
    from selenium.webdriver.support.wait import WebDriverWait

EVIL: Final = "<img src=x onerror='document.title=1'><script>document.title=1</script>"
DOUBLE_CLICK_S: Final = 0.5
"""The page takes a click within this time of the last one for a double click."""
QUESTION: Final = "dialog[aria-label=Confirmation]"
PHONE: Final = {"width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": True}


def link_to(url: str, token: str) -> str:
    """Return the link that `serve` prints."""
    return f"{url}/#token={quote(token, safe='')}"


class Page:
    """Drives the dashboard as a user would. Each action waits until its element is there."""

    def __init__(self, driver: WebDriver) -> None:
        self.driver = driver
        self._clicked_s = -math.inf

    def until(self, condition: Callable[[], Any]) -> Any:
        waiting = WebDriverWait(self.driver, TIMEOUT_S, 0.02, [StaleElementReferenceException])
        try:
            return waiting.until(lambda _: condition())
        except TimeoutException:
            raise AssertionError(f"the page stays at:\n{self.text('body')}") from None

    def script(self, script: str, *arguments: Any) -> Any:
        return self.driver.execute_script(script, *arguments)

    def comes_true(self, expression: str) -> None:
        """Wait for a condition in JavaScript."""
        self.until(lambda: self.script(f"return Boolean({expression})"))

    def shows(self, text: str, within: str = "body") -> None:
        """Wait for a text."""
        self.until(lambda: text in self.text(within))

    def lacks(self, text: str, within: str = "body") -> None:
        """Wait until a text has gone."""
        self.until(lambda: text not in self.text(within))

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

    def lists(self, names: list[str], within: str) -> None:
        """Wait until these are the first cells of a table's rows."""
        script = "return [...document.querySelectorAll(arguments[0])].map((one) => one.innerText)"
        self.until(lambda: self.script(script, f"{within} tbody th") == names)

    def control(self, words: str, within: str = "body") -> Any:
        """Return the first link or button with these words."""
        script = """
            const there = document.querySelectorAll(arguments[1] + " :is(a, button)");
            return [...there].find((one) => one.innerText === arguments[0] && one.offsetParent);
        """
        return self.until(lambda: self.script(script, words, within))

    def click(self, words: str, within: str = "body") -> None:
        """Click on a link or a button, late enough not to make a double click."""
        time.sleep(max(self._clicked_s + DOUBLE_CLICK_S - time.monotonic(), 0))
        self.control(words, within).click()
        self._clicked_s = time.monotonic()

    def act(self, words: str, within: str = "body") -> None:
        """Click on a button that changes something, late enough not to make a double click."""
        button = self.control(words, within)
        time.sleep(DOUBLE_CLICK_S)
        button.click()
        self._clicked_s = time.monotonic()

    def double_click(self, words: str, within: str = "body") -> None:
        button = self.control(words, within)
        self.script("arguments[0].scrollIntoView({block: 'center'})", button)
        time.sleep(DOUBLE_CLICK_S)
        ActionChains(self.driver, duration=0).double_click(button).perform()

    def press(self, *keys: str) -> None:
        ActionChains(self.driver).send_keys(*keys).perform()

    def field(self, name: str) -> Any:
        return self.until(lambda: self.driver.find_element(By.NAME, name))

    def fill(self, name: str, text: str) -> None:
        field = self.field(name)
        self.until(field.is_displayed)
        field.clear()
        field.send_keys(text)

    def type(self, name: str, text: str) -> None:
        """Fill a field, and submit its form."""
        self.fill(name, text + Keys.ENTER)

    def go(self, fragment: str) -> None:
        """Type a fragment into the address bar."""
        self.script("location.hash = arguments[0]", fragment)


class AwaitedPage:
    """A ``Page`` whose methods run in a thread, while the broker runs in the test's event loop."""

    def __init__(self, page: Page) -> None:
        self._page = page

    def __getattr__(self, name: str) -> Any:
        return partial(asyncio.to_thread, getattr(self._page, name))


@asynccontextmanager
async def opened(
    broker: Broker, folder: Path, driver: WebDriver, path: str = "/"
) -> AsyncIterator[tuple[Page, Operator]]:
    """Open the dashboard at a path, in a tab that has the token.

    On exit, check that the browser has logged no script error.
    """
    page = Page(driver)
    async with admin_listener_of(broker, folder, bind=f"127.0.0.1:{free_port()}") as operator:
        driver.get_log("browser")
        await asyncio.to_thread(driver.get, link_to(operator.listener.url, operator.token))
        if path != "/":
            await asyncio.to_thread(driver.get, "about:blank")
            await asyncio.to_thread(driver.get, operator.listener.url + path)
        try:
            yield page, operator
            assert [line for line in driver.get_log("browser") if line["source"] != "network"] == []
        finally:
            await asyncio.to_thread(driver.get, "about:blank")


@asynccontextmanager
async def visited(*arguments: Any) -> AsyncIterator[tuple[AwaitedPage, Operator]]:
    """Like ``opened``, for a test that takes turns between the page and the broker."""
    async with opened(*arguments) as (page, operator):
        yield AwaitedPage(page), operator
