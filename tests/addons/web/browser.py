"""A headless Chromium for the tests of the web page."""

import shutil

import pytest
from selenium import webdriver

BROWSER, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
in_a_browser = pytest.mark.skipif(
    not (BROWSER and DRIVER), reason="takes Debian's chromium and chromium-driver (.ci/run installs them)"
)


def open_browser(profile, *arguments):
    """The result is a context manager."""
    options = webdriver.ChromeOptions()
    options.binary_location = BROWSER or ""
    for argument in (
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-background-networking",
        "--disable-dev-shm-usage",
        "--no-proxy-server",
        f"--user-data-dir={profile}",
        "--window-size=1200,900",
        *arguments,
    ):
        options.add_argument(argument)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    return webdriver.Chrome(options=options, service=webdriver.ChromeService(DRIVER or ""))


def text_of(browser, selector):
    return browser.execute_script("return document.querySelector(arguments[0]).innerText", selector)


def shard_table(browser):
    """The texts of the cells in each row of the table of shards."""
    script = "return [...byId('shards').rows].map(row => [...row.cells].map(cell => cell.textContent))"
    return browser.execute_script(script)
