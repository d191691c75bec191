"""On a narrow screen: the place in the page, the way back, and nothing that is cut off."""

import pytest
from playwright.sync_api import expect
from tests.coordinator.conftest import eventually
from tests.dashboard.stage import killed, spec_of, submit

PHONE = {"viewport": {"width": 360, "height": 640}}
expect.set_options(timeout=60_000)


@pytest.fixture(scope="module")
def jobs(show):
    for number in range(20):
        submit(show.served, spec_of("bert"), show.runs / f"bert-{number:06d}")
    return show


def scroll_to(page, position):
    """Scroll as a user does, once the page is long enough."""
    page.locator("body").dispatch_event("wheel")
    page.evaluate("document.body.style.overflowAnchor = 'none'")  # or a reason that grows would change the position
    is_there = "(y) => { scrollTo(0, y); return scrollY === y; }"
    wait_until(page, is_there, position)


def wait_until(page, condition, argument):
    eventually(lambda: page.evaluate(condition, argument), condition)


def test_reload_and_back_return_to_the_place_in_the_page(jobs, open_page):
    page = open_page(jobs, "#/?q=bert", **PHONE)
    is_at = "(y) => scrollY === y"
    expect(page.locator("tbody tr")).to_have_count(20)
    scroll_to(page, 1500)
    page.reload()
    expect(page.locator("tbody tr")).to_have_count(20)
    wait_until(page, is_at, 1500)

    page.evaluate(f"location.hash = '#/{jobs.job}'")
    expect(page.locator(".goodput")).to_be_visible()
    assert page.evaluate("scrollY") == 0
    scroll_to(page, 500)
    page.reload()
    expect(page.locator(".goodput")).to_be_visible()
    wait_until(page, is_at, 500)
    page.go_back()
    expect(page.locator("tbody tr")).to_have_count(20)
    wait_until(page, is_at, 1500)


def test_both_links_to_the_list_keep_its_filter_and_a_reason_is_whole(jobs, open_page):
    page = open_page(jobs, "#/?q=bert", **PHONE)
    for name in ("Jobs", "zrun, all jobs"):
        page.locator("tbody th a").first.click()
        expect(page.get_by_role("heading", name="bert")).to_be_visible()
        page.get_by_role("link", name=name, exact=True).click()
        expect(page.get_by_label("Filter jobs")).to_have_value("bert")
    hidden_height = "(p) => { p.append(' word'.repeat(100)); return p.scrollHeight - p.clientHeight; }"
    assert page.locator(".why p").first.evaluate(hidden_height) == 0


def test_the_table_of_attempts_fits(jobs, open_page):
    jobs.fault(killed, 1)
    jobs.runs_again(2)
    page = open_page(jobs, f"#/{jobs.job}", **PHONE)
    expect(page.get_by_role("button", name="How the ranks of attempt 1 ended")).to_be_visible()
    assert page.locator(".attempts .scroll").evaluate("(box) => box.scrollWidth - box.clientWidth") == 0
