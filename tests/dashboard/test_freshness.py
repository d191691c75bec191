"""A page shows the truth, or says how old it is: in several tabs, after a job's end, and without contact."""

import re
import signal
from contextlib import closing

import pytest
from msgspec import structs
from playwright.sync_api import expect
from tests.coordinator.conftest import SHORT_LEASE, eventually
from tests.dashboard.stage import Show, raised, spec_of, submit, write_log

from zrun.spec.job import Restart

JOB = "gpt2-7f3a91"
expect.set_options(timeout=60_000)


@pytest.fixture
def show(tmp_path):
    """Of its own for each test, since each ends the job or the coordinator."""
    with closing(Show(tmp_path, sizes=(2,))) as show:
        yield show.begin()


def row(page, text):
    return page.get_by_role("row", name=re.compile(f"{JOB} .*{text}"))


def go(page, name):
    page.get_by_role("link", name=name, exact=True).click()


def stop(show):
    show.served.post(f"/api/jobs/{JOB}/stop", {"now": True})


def hold_at(show, step):
    show.nodes[0].acts[JOB].frozen = step


def pass_time_until(page, locator):
    """Advance the page's clock until `locator` appears. An event that was still on its way may reset the wait."""

    def appears():
        page.clock.run_for(5000)
        return locator.is_visible()

    eventually(appears, str(locator))


@pytest.mark.parametrize("first", ["the list", "the job"])
def test_a_job_that_is_open_in_another_tab_moves_on_in_the_list(show, open_page, first):
    paths = ["#/", f"#/{JOB}"] if first == "the list" else [f"#/{JOB}", "#/"]
    leader = open_page(show, paths[0])
    expect(leader.locator(".link")).to_have_text("live")
    other = open_page(show, paths[1], beside=leader)
    listing, details = (leader, other) if first == "the list" else (other, leader)
    for step in (70_000, 70_001):  # the second can only come from the stream
        hold_at(show, step)
        expect(details.locator(".steps")).to_contain_text(f"step {step:,}")
        expect(row(listing, f"{step:,} of 100,000")).to_be_visible()
    details.close()
    stop(show)
    expect(row(listing, "STOPPED")).to_be_visible()


def test_a_slow_answer_does_not_replace_a_newer_row(show, open_page):
    page = open_page(show, "#/")
    expect(row(page, "RUNNING")).to_be_visible()
    held = []
    page.route("**/api/jobs?*q=gpt2", lambda route: held.append((route, route.fetch())), times=1)
    page.get_by_label("Filter jobs").fill("gpt2")
    eventually(lambda: page.evaluate("true") and held)
    stop(show)
    expect(row(page, "STOPPED")).to_be_visible()
    route, response = held[0]
    assert response.json()["jobs"][0]["state"] == "RUNNING"
    route.fulfill(response=response)
    expect(page.locator(".jobs header")).to_contain_text("1 job")
    assert row(page, "STOPPED").is_visible()


def test_after_the_end_the_page_keeps_the_final_state_the_evidence_and_the_log(show, open_page, tmp_path):
    write_log(show.runs / JOB, 1, 0, [("info", "of the first attempt")])
    write_log(show.runs / JOB, 1, 1, [("error", "of the rank that failed")])
    page = open_page(show, "#/")
    go(page, "gpt2")
    go(page, "Log")
    lines = page.get_by_role("list", name="Log lines")
    expect(lines).to_contain_text("of the first attempt")
    go(page, "Overview")
    show.fault(raised, 1)
    show.runs_again(2)
    write_log(show.runs / JOB, 2, 0, [("info", "the last words")])

    finished = []
    page.on("requestfinished", lambda request: finished.append(request.url))
    stop(show)
    wanted = ("/incidents/1", "tail=400&follow", "rank=1", "/events?")
    eventually(lambda: page.evaluate("true") and all(any(part in url for url in finished) for part in wanted))
    show.served.kill()
    expect(page.locator(".band")).to_contain_text("This is the final state")

    go(page, "Jobs")
    expect(row(page, "STOPPED")).to_be_visible()
    page.go_back()
    expect(page.locator(".state.large")).to_have_text("STOPPED")
    expect(page.get_by_role("button", name="Restart")).to_have_count(0)
    page.get_by_role("list", name="Incidents, the newest first").get_by_role("link").click()
    expect(page.get_by_role("heading", name="Tracebacks")).to_be_visible()
    expect(page.locator(".decided")).to_contain_text("attempt 2")
    page.screenshot(path=tmp_path / "incident.png")
    page.get_by_role("link", name="log of rank 1").first.click()
    expect(lines.locator(".msg")).to_have_text(["of the rank that failed"])
    page.goto(f"{show.served.address}/#/{JOB}/log")
    expect(lines.locator(".msg")).to_have_text(["the last words"])
    expect(page.locator(".band")).not_to_contain_text("dates from")
    page.get_by_role("textbox", name="ranks").fill("1")
    expect(page.get_by_role("alert")).to_contain_text(re.compile(f"has no copy.*zrun dashboard {JOB}"))
    page.screenshot(path=tmp_path / "no-copy.png")


def test_after_the_end_the_log_tab_has_the_lines_of_its_last_filter(show, open_page):
    write_log(show.runs / JOB, 1, 0, [("info", "of rank 0")])
    write_log(show.runs / JOB, 1, 1, [("info", "early")])
    page = open_page(show, f"#/{JOB}/log")
    messages = page.locator(".lines .msg")
    page.get_by_role("textbox", name="ranks").fill("1")
    expect(messages).to_have_text(["early"])
    go(page, "Overview")
    expect(page.locator(".goodput")).to_be_visible()
    write_log(show.runs / JOB, 1, 1, [("info", "late")])

    asked, finished = [], []
    page.on("request", lambda request: asked.append(request.url))
    page.on("requestfinished", lambda request: finished.append(request.url))
    stop(show)
    eventually(lambda: page.evaluate("true") and any("/stacks?" in url for url in asked))  # the last of the copies
    eventually(lambda: page.evaluate("true") and all(url in finished for url in asked if "/logs?" in url))
    show.served.kill()
    go(page, "Log")
    expect(messages).to_have_text(["early", "late"])


def test_a_job_that_ends_while_the_list_is_open_does_not_come_back_as_running(show, open_page):
    page = open_page(show, f"#/{JOB}")
    expect(page.locator(".state.large")).to_have_text("RUNNING")
    go(page, "Jobs")
    expect(row(page, "RUNNING")).to_be_visible()
    stop(show)
    expect(row(page, "STOPPED")).to_be_visible()
    show.served.kill()
    page.go_back()
    expect(page.locator("main")).to_contain_text(re.compile(f"The job has ended.*zrun dashboard {JOB}"))


@pytest.mark.parametrize("path", ["#/", f"#/{JOB}"])
def test_the_list_promises_no_reconnection_after_the_only_job_has_ended(show, open_page, path):
    page = open_page(show, path)
    expect(page.locator(".link")).to_have_text("live")
    expect(page.locator(".state").first).to_have_text("RUNNING")
    stop(show)
    expect(page.locator(".state").first).to_have_text("STOPPED")
    show.served.kill()
    page.get_by_role("link", name="zrun, all jobs").click()
    expect(page.get_by_role("navigation", name="Breadcrumb")).to_have_count(0)
    expect(page.locator(".band")).to_contain_text(re.compile(f"This is the final state.*zrun dashboard {JOB} opens"))
    expect(page.locator(".link")).to_have_text("ended")


def test_the_list_waits_for_a_coordinator_that_has_another_job(show, open_page):
    submit(show.served, spec_of("queued", nodes=2), show.runs / "queued-000001")
    page = open_page(show, "#/")
    expect(page.locator("tbody tr")).to_have_count(2)
    stop(show)
    expect(row(page, "STOPPED")).to_be_visible()
    show.served.kill()
    expect(page.locator(".band")).to_contain_text("reconnects automatically")
    expect(page.locator(".link")).to_have_text("not connected")


def test_a_frozen_coordinator_is_not_live_in_any_tab(show, open_page, tmp_path):
    write_log(show.runs / JOB, 1, 0, [("info", "before the freeze")])
    listing = open_page(show, "#/")
    listing.context.clock.install()
    listing.reload()
    expect(row(listing, "RUNNING")).to_be_visible()
    page = open_page(show, f"#/{JOB}/nodes", beside=listing)
    expect(page.locator(".nodes td").first).to_be_visible()
    go(page, "Log")
    expect(page.get_by_text("before the freeze")).to_be_visible()
    expect(page.locator(".steps")).to_contain_text("to go")

    show.served.process.send_signal(signal.SIGSTOP)
    pass_time_until(page, page.get_by_text("newer ones may be missing"))
    for tab in (listing, page):
        expect(tab.locator(".link")).to_have_text("not connected")
        expect(tab.locator(".band")).to_contain_text(re.compile(r"No updates since \d\d:\d\d:\d\d \(\d.* ago\)"))
        expect(tab.locator(".state")).to_have_text("UNKNOWN")
    expect(page.locator(".steps")).not_to_contain_text("to go")
    page.screenshot(path=tmp_path / "log.png")
    listing.screenshot(path=tmp_path / "list.png")
    go(page, "Nodes")
    pass_time_until(page, page.get_by_text("Part of this page dates from"))
    expect(page.locator(".nodes td").first).to_be_visible()
    go(page, "Settings")
    pass_time_until(page, page.get_by_text("The coordinator is not responding."))

    show.served.process.send_signal(signal.SIGCONT)
    for tab in (listing, page):
        expect(tab.locator(".link")).to_have_text("live")
        expect(tab.locator(".state")).to_have_text("RUNNING")
        expect(tab.locator(".band")).to_have_count(0)
    expect(page.locator(".settings code")).to_have_text("train.py")


def test_a_quiet_coordinator_stays_live(show, open_page):
    stop(show)
    eventually(lambda: show.now()["state"] == "STOPPED")
    page = open_page(show, "#/")
    expect(row(page, "STOPPED")).to_be_visible()
    heard = "async () => (await import('/assets/link.js')).lastHeard()"
    before = page.evaluate(heard)
    eventually(lambda: page.evaluate(heard) > before + 3000)  # by when the stop has caused its last event
    expect(page.locator(".link")).to_have_text("live")


@pytest.mark.long
def test_a_job_whose_agent_is_dead_is_unknown_and_its_counter_runs_on(show, open_page, tmp_path):
    listing = open_page(show, "#/")
    page = open_page(show, f"#/{JOB}", beside=listing)
    expect(page.locator(".steps")).to_contain_text("to go")
    show.nodes[0].stop()
    for place in (listing.locator("tbody tr"), page.locator(".head")):
        expect(place.locator(".state")).to_have_text("UNKNOWN")
        expect(place).to_contain_text("no contact with n0")
        counter = place.get_by_text("no progress for")
        expect(counter).not_to_have_text(counter.inner_text())
    expect(page.locator(".link")).to_have_text("live")
    page.screenshot(path=tmp_path / "job.png")
    listing.screenshot(path=tmp_path / "list.png")
    listing.get_by_label("Filter jobs").fill("unknown contact")
    expect(listing.locator(".jobs header .dim")).to_have_text("1 job")
    assert show.served.get("/api/jobs?q=unknown+contact")["total"] == 1


def test_a_job_without_contact_says_so_once_through_the_coordinators_restart(tmp_path, open_page, monkeypatch):
    spec = structs.replace(spec_of(ranks=2), restart=SHORT_LEASE)
    monkeypatch.setattr("tests.dashboard.stage.spec_of", lambda **_: spec)
    with closing(Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{JOB}")
        reason = page.locator(".reason")
        show.nodes[0].stop()
        expect(reason).to_contain_text(re.compile("^no contact with n0; its workers may be alive"))
        expect(page.locator(".head .state")).to_have_text("UNKNOWN")
        port = show.served.port
        show.served.kill()
        expect(reason).to_contain_text(re.compile(r"^UNKNOWN at [\d:]+: no contact with n0; its workers"))
        show.served.start(port)
        assert show.now()["no_contact"]["lease_expired"]
        expect(reason).to_contain_text(re.compile("^no contact with n0; its workers may be alive"))
        page.close()


def test_a_failed_ranks_link_leads_to_its_log_after_the_coordinator_has_exited(tmp_path, open_page, monkeypatch):
    spec = structs.replace(spec_of(ranks=2), restart=Restart(max_restarts=0))
    monkeypatch.setattr("tests.dashboard.stage.spec_of", lambda **_: spec)
    with closing(Show(tmp_path, sizes=(2,))) as show:
        write_log(show.runs / show.begin().job, 1, 1, [("error", "IndexError: boom")])
        page = open_page(show, f"#/{JOB}")
        expect(page.locator(".link")).to_have_text("live")
        with page.expect_event("requestfinished", lambda request: "/logs?" in request.url and "rank=1" in request.url):
            show.fault(raised, 1)
        show.served.kill()
        page.get_by_role("list", name="Unhealthy ranks").get_by_role("link", name="log").click()
        expect(page.locator(".lines .msg")).to_have_text(["IndexError: boom"])
        page.close()
