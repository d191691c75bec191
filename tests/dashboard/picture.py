"""Takes docs/images/page.png from the dashboard of your newest job. docs/contributing.md says which job to run."""

import subprocess
import sys
from pathlib import Path

from playwright.sync_api import expect, sync_playwright
from tests.dashboard.conftest import PICTURES, SLOW_MS, launch_browser

ZRUN = Path(sys.executable).with_name("zrun")
VIEWPORT = {"width": 1280, "height": 900}


def take_picture(address: str) -> None:
    with sync_playwright() as playwright:
        page = launch_browser(playwright).new_page(viewport=VIEWPORT)
        page.goto(address)
        expect(page.locator(".strip canvas")).to_have_count(2, timeout=SLOW_MS)
        timeline = page.locator("section", has=page.get_by_role("heading", name="Timeline")).bounding_box()
        height = timeline["y"] + timeline["height"] + 12
        clip = {"x": 0, "y": 0, "width": VIEWPORT["width"], "height": height}
        page.screenshot(path=PICTURES / "page.png", clip=clip, full_page=True)


def main() -> None:
    with subprocess.Popen([ZRUN, "dashboard"], stdout=subprocess.PIPE, text=True) as server:
        try:
            take_picture(server.stdout.readline().strip())
        finally:
            server.terminate()


if __name__ == "__main__":
    main()
