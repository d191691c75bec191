"""The dashboard with many tabs and many ranks."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect
from tests.dashboard.stage import Show

pytestmark = pytest.mark.long
JOB = "#/gpt2-7f3a91"
TABS = 12
FEED = """async (every) => {
  const { now } = await import("/assets/store.js");
  const text = (bytes) => { let found = ""; for (let i = 0; i < bytes.length; i += 8192) found += String.fromCharCode(...bytes.subarray(i, i + 8192)); return btoa(found); };
  const [old, count] = [now.value, 10000];
  const told = Array.from({ length: 20 }, (_, turn) => {
    const states = new Uint8Array(count).fill(2);
    for (let i = 0; i < 300; i += 1) states[(i * 31 + turn * 97) % count] = 4;
    states[4711] = 9;
    const ranks = { count, states: text(states), waits: text(new Uint8Array(count).fill(120)), seats: [[0, 8, 1250]], unwell_total: 1, unwell: [{ rank: 4711, cell: 9 }] };
    return JSON.stringify({ ...old, step: 100 + turn, now_s: old.now_s + 7200 + turn / 2, rows: [], ranks });
  });
  window.turns = 0;
  setInterval(() => { now.value = JSON.parse(told[window.turns++ % 20]); }, every);
}"""
"""Feeds the page as the stream would, without a coordinator that would have to have 10,000 ranks."""


def test_12_tabs_share_one_connection_and_survive_closing_its_owner(show: Show, open_page: Callable[..., Page]) -> None:
    first = open_page(show, JOB)
    expect(first.locator(".link")).to_have_text("live")
    tabs = [open_page(show, JOB, beside=first) for _ in range(TABS - 1)]
    for tab in tabs:
        expect(tab.get_by_role("heading", level=1)).to_have_text("gpt2")
        goes_on(tab)
    first.close()
    for tab in tabs:
        goes_on(tab)


def goes_on(page: Page) -> None:
    read = "Number(document.querySelector('.steps b').textContent.replace(/\\D/g, ''))"
    page.wait_for_function(f"before => {read} > before", arg=page.evaluate(read))


def test_10000_ranks_are_shown_and_the_hung_one_is_reachable_by_keyboard(
    show: Show, open_page: Callable[..., Page], picture: Callable[..., None]
) -> None:
    page = open_page(show, JOB)
    expect(page.locator(".strip canvas")).to_have_count(2)
    for node in show.nodes:
        node.closing.set()
    show.served.kill()
    page.evaluate(FEED, 500)
    expect(page.get_by_text(re.compile("rank 4711"))).to_be_visible()
    expect(page.locator("canvas.grid")).to_have_attribute("aria-label", re.compile("^1,250 nodes, 1 unhealthy"))
    page.locator("canvas.grid").focus()
    page.keyboard.press("w")
    expect(page.locator("#cell-details")).to_contain_text("hung")
    picture(page.locator("section.ranks"), "ranks")
