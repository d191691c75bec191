"""The list of jobs: its filter and page, an empty cluster, and a coordinator that is down."""

import re
from contextlib import closing

import pytest
from playwright.sync_api import expect
from tests.dashboard.stage import Show, spec_of, submit

expect.set_options(timeout=60_000)
IDS = "table.list tbody th small"


@pytest.fixture
def empty(tmp_path):
    """A coordinator without nodes or jobs."""
    with closing(Show(tmp_path)) as show:
        show.served.start()
        yield show


def queue(show, name, numbers):
    return [submit(show.served, spec_of(name), show.runs / f"{name}-{number:06x}") for number in numbers]


def test_the_empty_list_stays_a_list_but_a_visit_opens_the_only_job(empty, open_page):
    page = open_page(empty)
    expect(page.get_by_role("heading", level=1)).to_have_text("No job yet")
    expect(page.locator(".link")).to_have_text("live")
    jobs = queue(empty, "first", [0])
    expect(page.locator(IDS)).to_have_text(jobs)
    assert page.evaluate("location.hash") == ""
    page.reload()
    expect(page).to_have_url(re.compile(f"#/{jobs[0]}$"))


def test_the_filter_and_the_page_are_in_the_address_and_the_total_follows(empty, open_page):
    jobs = queue(empty, "many", range(52))
    queue(empty, "other", [0])
    page = open_page(empty, "#/")
    field, where = page.get_by_label("Filter jobs"), page.locator("nav.pager span")
    field.press_sequentially("many")
    expect(where).to_have_text(re.compile("^1.50 of 52$"))
    page.get_by_role("button", name="Older").click()
    expect(page).to_have_url(re.compile(r"#/\?q=many&page=2$"))
    page.reload()
    expect(field).to_have_value("many")
    expect(page.locator(IDS)).to_have_text([jobs[1], jobs[0]])
    page.get_by_role("link", name="many").first.click()
    page.get_by_role("link", name="Jobs", exact=True).click()
    expect(where).to_have_text(re.compile("^51.52 of 52$"))

    field.fill("")
    expect(where).to_have_text(re.compile("^1.50 of 53$"))
    page.get_by_role("button", name="Older").click()
    expect(where).to_have_text(re.compile("^51.53 of 53$"))
    expect(page.locator(".link")).to_have_text("live")
    queue(empty, "newest", [0])
    expect(where).to_have_text(re.compile("^51.54 of 54$"))

    for unusable in ("9", "-1", "x", "1e99"):
        page.goto(f"{empty.served.address}/#/?page={unusable}")
        expect(where).to_have_text(re.compile("^1.50 of 54$"))
        page.get_by_role("button", name="Older").click()
        expect(where).to_have_text(re.compile("^51.54 of 54$"))


def test_the_filter_finds_a_reason_also_without_the_coordinator(empty, open_page):
    jobs = queue(empty, "sweep", range(3))
    page = open_page(empty, "#/")
    expect(page.locator(IDS)).to_have_count(3)
    field = page.get_by_label("Filter jobs")
    field.fill("waiting")
    expect(page.locator(".jobs header .dim")).to_have_text("3 jobs")
    expect(page.locator(".link")).to_have_text("live")
    empty.served.post(f"/api/jobs/{jobs[1]}/stop")
    expect(page.locator(IDS)).to_have_text([jobs[2], jobs[0]])

    empty.served.kill()
    field.fill("WAITING 000002")
    expect(page.locator(".list-note")).to_contain_text("Only jobs that were loaded before are shown")
    expect(page.locator(IDS)).to_have_text([jobs[2]])
    field.fill("nothing like it")
    expect(page.get_by_text("No loaded job matches the filter.")).to_be_visible()
    field.fill("")
    expect(page.locator(IDS)).to_have_text(jobs[::-1])


def test_a_deleted_run_leaves_the_open_list_and_its_open_page(empty, open_page):
    kept, deleted = queue(empty, "sweep", range(2))
    empty.served.post(f"/api/jobs/{deleted}/stop")
    listing = open_page(empty, "#/")
    page = open_page(empty, f"#/{deleted}", beside=listing)
    expect(page.locator(".actions")).to_contain_text("zrun resume")
    expect(listing.locator(IDS)).to_have_text([deleted, kept])
    for tab in (listing, page):
        expect(tab.locator(".link")).to_have_text("live")

    empty.served.post(f"/api/jobs/{deleted}/forget", {"unless_stored": False})
    expect(listing.locator(IDS)).to_have_text([kept])
    expect(listing.locator(".jobs header .dim")).to_have_text("1 job")
    expect(page.get_by_role("heading", level=1)).to_contain_text(f"no job '{deleted}'")
