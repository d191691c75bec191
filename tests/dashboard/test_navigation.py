"""The dashboard keeps the user's position through outages, new jobs and uneven nodes."""

import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from playwright.sync_api import Page, Route, expect
from tests.coordinator.conftest import eventually
from tests.dashboard.stage import Show, spec_of, submit, write_log

from zrun.coordinator.jobs.logs import MAX_SCAN_BYTES

Open = Callable[..., Page]
JOB = "#/gpt2-7f3a91"
expect.set_options(timeout=60_000)


@pytest.fixture(scope="module")
def show(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Show]:
    """Its three nodes have different numbers of ranks."""
    one = Show(tmp_path_factory.mktemp("show"), sizes=(30, 10, 40))
    try:
        yield one.begin()
    finally:
        one.close()


def away(route: Route) -> None:
    route.abort()


def busy(route: Route) -> None:
    route.fulfill(status=503, json={"error": "too busy", "hint": "ask again"})


@pytest.mark.parametrize("answer", [away, pytest.param(busy, marks=pytest.mark.long)])
def test_a_log_stays_and_continues_when_the_coordinator_could_not_answer_for_a_while(
    show: Show, open_page: Open, answer: Callable[[Route], None]
) -> None:
    folder, name = show.runs / show.job, answer.__name__
    write_log(folder, 1, 0, [("info", f"before it was {name}")])
    page = open_page(show)
    page.route("**/logs?*after=*", answer)
    page.goto(f"{show.served.address}/{JOB}/log")
    lines = page.get_by_role("list", name="Log lines")
    expect(lines).to_contain_text(f"before it was {name}")
    for _ in range(2):  # the second is asked once the first has had its answer
        page.wait_for_event("request", lambda request: "after=" in request.url)
    expect(page.get_by_text("too busy")).to_have_count(1 if answer is busy else 0)
    expect(lines).to_contain_text(f"before it was {name}")
    page.unroute("**/logs?*after=*")
    write_log(folder, 1, 0, [("info", f"after it was {name}")])
    expect(lines).to_contain_text(f"after it was {name}")
    expect(lines).to_contain_text(f"before it was {name}")
    expect(page.get_by_role("alert")).to_have_count(0)


def test_a_log_is_read_from_either_end_and_a_search_goes_on(show: Show, open_page: Open) -> None:
    texts = [f"sample {number}." for number in range(900)]
    write_log(show.runs / show.job, 1, 7, [("info", text) for text in texts])
    page = open_page(show)
    page.goto(f"{show.served.address}/{JOB}/log?rank=7")
    messages = page.get_by_role("list", name="Log lines").locator(".msg")
    expect(messages).to_have_text(texts[500:])
    for first in (100, 0):
        page.get_by_role("button", name="Show older lines").click()
        expect(messages).to_have_text(texts[first:])
    expect(page.get_by_role("button", name="older lines")).to_have_count(0)

    page.get_by_role("button", name="From the start").click()
    expect(messages).to_have_text(texts[:400])
    expect(messages.first).to_be_in_viewport()
    page.get_by_role("button", name="Show newer lines").click()
    expect(messages).to_have_text(texts[:800])
    page.get_by_role("button", name="Follow").click()
    expect(messages).to_have_text(texts[500:])

    page.get_by_role("searchbox").fill(r"^sample 3\.|overflow")
    expect(messages).to_have_text(["sample 3."])
    write_log(show.runs / show.job, 1, 8, [("info", "overflow")] + [("info", "x" * (MAX_SCAN_BYTES // 32))] * 33)
    try:
        page.get_by_role("textbox", name="ranks").fill("8")
        expect(page.get_by_text("The search stopped early")).to_be_visible()
        page.get_by_role("button", name="Search older lines").click()
        expect(messages).to_have_text(["overflow"])
        expect(page.get_by_text("The search stopped early")).to_have_count(0)
    finally:
        (show.runs / show.job / "logs" / "attempt-1" / "rank-8.jsonl").unlink()  # too large for the other tests


def test_a_cell_for_each_node_leads_to_that_node_however_many_ranks_the_others_have(
    show: Show, open_page: Open
) -> None:
    eventually(lambda: show.now()["ranks"]["seats"] == [[0, 30, 1], [30, 10, 1], [40, 40, 1]], "all ranks")
    show.nodes[2].acts[show.job].odd = {55: {"state": "T"}}
    page = open_page(show, JOB)
    page.get_by_role("button", name="One cell per node").click()
    picture = page.get_by_role("application", name=re.compile("^3 nodes, 1 unhealthy"))
    picture.press("w")
    details = page.locator("#cell-details")
    expect(details).to_contain_text(re.compile("node n2 stopped by a signal · from rank 40"))
    expect(details.get_by_role("link", name="log")).to_have_attribute("href", re.compile("rank=40$"))
    picture.press("ArrowLeft")
    expect(details).to_contain_text(re.compile("node n1 training · from rank 30"))
    picture.press("Enter")
    expect(page.get_by_role("textbox", name="ranks")).to_have_value("30")
    show.nodes[2].acts[show.job].odd = {}
    nodes = show.served.get(f"/api/jobs/{show.job}/nodes")["nodes"]
    assert [(one["first"], one["ranks"]) for one in nodes] == [(0, 30), (30, 10), (40, 40)]


@pytest.mark.long
def test_the_list_of_jobs_stays_at_the_older_ones_while_newer_ones_change(show: Show, open_page: Open) -> None:
    jobs = [submit(show.served, spec_of("many"), show.runs / f"many-{number:06x}") for number in range(60)]
    page = open_page(show, "#/")
    first, where = page.locator("table.list tbody th small").first, page.locator("nav.pager span")
    expect(first).to_have_text(jobs[-1])
    page.get_by_role("button", name="Older").click()
    expect(first).to_have_text(jobs[9])
    asked: list[str] = []
    page.on("request", lambda request: asked.append(request.url) if "/api/jobs?" in request.url else None)
    for job in (jobs[-2], jobs[5]):  # one that is not listed, then one that is
        show.served.post(f"/api/jobs/{job}/stop")
        if job == jobs[5]:
            expect(page.get_by_role("row", name=re.compile(f"{job} .*STOPPED"))).to_be_visible()
    expect(first).to_have_text(jobs[9])
    expect(where).to_have_text(re.compile("^51.61 of 61$"))
    page.get_by_role("link", name="many").first.click()
    page.get_by_role("link", name="Jobs", exact=True).click()
    expect(first).to_have_text(jobs[9])
    page.get_by_role("button", name="Newer").click()
    expect(first).to_have_text(jobs[-1])
    asked.clear()
    show.served.post(f"/api/jobs/{jobs[4]}/stop")  # older than all that are listed
    newest = submit(show.served, spec_of("newest"), show.runs / "newest-000001")
    expect(first).to_have_text(newest)
    assert len(asked) == 1


def test_a_url_with_a_token_logs_in_from_the_open_login_page(show: Show, browser: Any) -> None:
    page = browser.new_page()
    page.goto(f"{show.served.address}/login")
    page.evaluate("window.same = true")
    page.goto(f"{show.served.address}/login#token={show.served.token}")
    page.wait_for_url(lambda url: "/login" not in url)
    expect(page.get_by_role("heading", level=1)).to_be_visible()
    assert show.served.token not in page.url
    page.close()
