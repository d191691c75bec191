"""Fixtures: a coordinator with simulated nodes, and browser pages that fail on script errors and CSP violations."""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, Page, Playwright, sync_playwright
from tests.dashboard.stage import Show

PICTURES = Path(__file__).resolve().parents[2] / "docs/images"
PICTURED = "ZRUN_PICTURES" in os.environ
SLOW_MS = 60_000
"""How long a page may take on a machine that has other things to do."""


def launch_browser(playwright: Playwright) -> Browser:
    found = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    arguments = ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"]
    return playwright.chromium.launch(executable_path=found, args=arguments, timeout=4 * SLOW_MS)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        started = launch_browser(playwright)
        yield started
        started.close()


@pytest.fixture(scope="module")
def show(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Show]:
    """A coordinator with the job gpt2 on two nodes of four ranks, which has made steps."""
    one = Show(tmp_path_factory.mktemp("show"))
    try:
        yield one.begin()
    finally:
        one.close()


@pytest.fixture
def open_page(browser: Browser) -> Iterator[Callable[..., Page]]:
    """`open_page(show, "#/gpt2")`: logged in, in a browser of its own unless `beside` another page."""
    complaints: list[str] = []
    contexts = []

    def watch(page: Page) -> Page:
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("console", lambda m: complaints.append(m.text) if "Content Security Policy" in m.text else None)
        return page

    def begin(show: Show, path: str = "", beside: Page | None = None, **more: object) -> Page:
        if beside is not None:
            page = watch(beside.context.new_page())
            page.goto(f"{show.served.address}/{path}")
            return page
        context = browser.new_context(**{"viewport": {"width": 1440, "height": 900}, **more})  # type: ignore[arg-type]
        context.set_default_timeout(SLOW_MS)
        contexts.append(context)
        page = watch(context.new_page())
        page.goto(f"{show.served.address}/login#token={show.served.token}")
        page.wait_for_url(lambda url: "/login" not in url)
        if path:
            page.goto(f"{show.served.address}/{path}")
        return page

    yield begin
    for context in contexts:
        context.close()
    assert complaints == []


@pytest.fixture
def picture() -> Callable[..., None]:
    """Keep what a page looks like for the manual, if ZRUN_PICTURES is set."""

    def keep(page: Page | Locator, name: str, *, whole: bool = False) -> None:
        if PICTURED:
            place = PICTURES / f"{name}.png"
            if isinstance(page, Page):
                page.screenshot(path=place, full_page=whole)
            else:
                page.screenshot(path=place)

    return keep
