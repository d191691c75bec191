"""Long names and figures fit a phone and a laptop."""

from contextlib import closing

import pytest
from msgspec import structs
from playwright.sync_api import expect
from tests.dashboard.stage import ActedNode, Show, spec_of, submit

expect.set_options(timeout=60_000)
NAMES = [f"{'llama3instruct' * 4}seed0{number}" for number in range(2)]
OVERFLOWING = """(selector) => [...document.querySelectorAll(selector)]
  .filter((one) => one.checkVisibility())
  .filter((one) => one.scrollWidth > one.clientWidth + 1 || one.getBoundingClientRect().right > innerWidth)
  .map((one) => one.outerHTML.slice(0, 80))"""
CAPTION_TO_CURVE = """(strip) => {
  const caption = strip.querySelector("figcaption");
  caption.append(" and a text that is long enough to take several lines on a phone");
  return strip.querySelector(".u-over").getBoundingClientRect().top - caption.getBoundingClientRect().bottom;
}"""


@pytest.fixture(scope="module")
def show(tmp_path_factory):
    """Two running jobs with names of 62 characters, which offer no place to break a line."""
    with closing(Show(tmp_path_factory.mktemp("long"))) as show:
        show.served.start()
        show.nodes = [ActedNode(show.served, f"n{number}", 0, 1).start() for number in range(2)]
        for name in NAMES:
            spec = structs.replace(spec_of(name, ranks=1), run=["train.py", "--output_dir", name * 2])
            submit(show.served, spec, show.runs / f"{name}-00aa00")
        yield show


@pytest.mark.parametrize("width", [390, 1280])
def test_nothing_overflows_or_covers_a_curve(show, open_page, width):
    page = open_page(show, "#/", viewport={"width": width, "height": 800})
    expect(page.locator("tbody tr")).to_have_count(2)
    assert page.evaluate(OVERFLOWING, "html, .scroll, tbody th") == []

    page.get_by_role("link", name=NAMES[0]).click()
    expect(page.locator(".strip canvas")).to_have_count(2)
    assert page.evaluate(OVERFLOWING, "html, .head") == []
    assert page.locator(".strip").first.evaluate(CAPTION_TO_CURVE) >= 0

    page.get_by_role("link", name="Charts").click()
    page.get_by_label("compare with").select_option(f"{NAMES[1]}-00aa00")
    expect(page.locator(".u-series")).to_have_count(3)
    assert page.evaluate(OVERFLOWING, "html, .explorer, .plot, .u-series") == []
