"""Drives Chromium with Selenium for the tests in this directory.

Usage: driver.py PROFILE_DIRECTORY

Each line of the input is a JSON array with a command and its arguments. Each line of the output is
a JSON object with its `value` or its `error`.
"""

import json
import os
import shutil
import sys

from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By

FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]

# This timeout only detects a hang.
TIMEOUT_SECONDS = 300


def program(name):
    return shutil.which(name) or sys.exit(f"{name} is not on PATH; .ci/setup installs it")


def start(profile):
    options = webdriver.ChromeOptions()
    options.binary_location = program("chromium")
    for flag in [*FLAGS, f"--user-data-dir={profile}"]:
        options.add_argument(flag)
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")
    options.add_experimental_option("prefs", {"download.default_directory": profile})

    browser = webdriver.Chrome(service=Service(program("chromedriver")), options=options)
    browser.set_script_timeout(TIMEOUT_SECONDS)
    browser.set_page_load_timeout(TIMEOUT_SECONDS)
    return browser


def main():
    browser = start(sys.argv[1])
    commands = {
        "open": browser.get,
        "run": browser.execute_script,
        "click": lambda selector: browser.find_element(By.CSS_SELECTOR, selector).click(),
        "devtools": browser.execute_cdp_cmd,
    }
    for line in sys.stdin:
        command, *arguments = json.loads(line)
        try:
            reply = {"value": commands[command](*arguments)}
        except WebDriverException as error:
            reply = {"error": error.msg}
        print(json.dumps(reply), flush=True)
    browser.quit()


main()
