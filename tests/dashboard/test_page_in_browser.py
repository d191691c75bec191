"""The dashboard in a real browser, against a real coordinator, while faults are injected."""

import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect
from tests.dashboard.stage import Show, killed, raised, write_log

Open = Callable[..., Page]
JOB = "#/gpt2-7f3a91"
EVIL = "<img src=x onerror=alert(1)><b>bold</b>"
expect.set_options(timeout=60_000)


def test_a_killed_rank_is_reported_with_its_cause_and_cost_while_one_watches(show: Show, open_page: Open) -> None:
    page = open_page(show, JOB)
    expect(page.get_by_role("heading", level=1)).to_have_text("gpt2")
    expect(page.get_by_text("No incidents so far.")).to_be_visible()
    expect(page.locator(".steps")).to_contain_text(re.compile(r" per step.*about .* to go"))
    expect(page.locator(".saved")).to_contain_text("A fault now costs")
    expect(page.locator(".saved")).to_contain_text(
        re.compile("loss of one node costs.*snapshot.*loss of all nodes costs")
    )
    show.fault(killed, 1)
    newest = page.get_by_role("list", name="Incidents, the newest first").get_by_role("listitem").first
    expect(newest).to_contain_text("rank 1 on node n0 was killed by SIGKILL")
    expect(newest).to_contain_text("attempt 2 resumed at step")
    expect(newest).to_contain_text("repeated")  # how many: the nodes that are acted are a step apart at times
    expect(page.locator(".state.large")).to_have_text("RUNNING")
    expect(page.locator(".pin-mark")).to_have_count(1)
    show.fault(raised, 5)
    expect(page.locator(".pin-mark")).to_have_count(2)
    show.runs_again(3)
    expect(page.locator(".strip canvas")).to_have_count(2)
    page.get_by_role("link", name=re.compile("^incident 2: ")).locator("rect").click()
    expect(page.get_by_role("heading", name="Tracebacks")).to_be_visible()
    expect(page.get_by_text("return self.tokens[index]").first).to_be_visible()
    expect(page.locator(".decided")).to_contain_text("attempt 3")


def test_a_headline_is_split_and_not_repeated(show: Show, open_page: Open) -> None:
    page = open_page(show)
    read = "async ([call, ...given]) => (await import('/assets/format.js'))[call](...given)"
    headline = "rank 0: ValueError: bad (7) (/srv/toy.py:27, step 6, batch e0-s000006-6aba46a7)"
    assert page.evaluate(read, ["splitHeadline", headline]) == [
        "rank 0: ValueError: bad (7)",
        "/srv/toy.py:27, step 6, batch e0-s000006-6aba46a7",
    ]
    assert page.evaluate(read, ["splitHeadline", "node a was lost (no lease)"]) == ["node a was lost (no lease)", ""]
    hang = "rank 0 stopped by a signal (phase step, step 9); 1 of 2 ranks in all_reduce #4 (at train.py:37)"
    assert page.evaluate(read, ["splitHeadline", hang]) == [
        "rank 0 stopped by a signal; 1 of 2 ranks in all_reduce #4 (at train.py:37)",
        "phase step, step 9",
    ]
    reason = f"the job ended FAILED: {headline}: the same failure twice ({headline})"
    assert page.evaluate(read, ["withoutHeadline", reason, headline]) == "the job ended FAILED: the same failure twice"
    assert (
        page.evaluate(read, ["withoutHeadline", f"suspected: {headline}; not proved", headline])
        == "suspected: not proved"
    )
    assert page.evaluate(read, ["withoutHeadline", None, headline]) == ""


def test_everything_is_reached_by_keyboard_alone(show: Show, open_page: Open) -> None:
    page = open_page(show, "#/")
    expect(page.get_by_role("row", name=re.compile("gpt2 .*RUNNING"))).to_be_visible()
    tab_to(page, "gpt2")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("gpt2")
    expect(page.get_by_role("button", name="Stop")).to_be_visible()
    tab_to(page, "Stop")
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("zrun stop gpt2-7f3a91")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert page.evaluate("document.activeElement.textContent") == "Stop", "one goes on where one was"
    tab_to(page, "State")
    page.keyboard.press("Enter")
    tab_to(page, "8 ranks")
    page.keyboard.press("ArrowRight")
    page.keyboard.press("ArrowRight")
    expect(page.locator("#cell-details")).to_contain_text("rank 1 training · n0, step")
    page.keyboard.press("Enter")
    expect(page.get_by_role("textbox", name="ranks")).to_have_value("1")


def tab_to(page: Page, text: str) -> None:
    """Press Tab until the focus is on what is called so."""
    read = "(document.activeElement.getAttribute('aria-label') ?? document.activeElement.textContent).trim()"
    for _ in range(80):
        page.keyboard.press("Tab")
        if str(page.evaluate(read)).startswith(text):
            return
    raise AssertionError(f"Tab never leads to {text!r}")


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_axe_finds_nothing_to_complain_about(show: Show, open_page: Open, scheme: str) -> None:
    page = open_page(show, JOB, color_scheme=scheme)
    for part, shown in (("", ".shares"), ("/log", ".lines"), ("/nodes", ".nodes td"), ("/incidents/1", ".decided li")):
        page.goto(f"{show.served.address}/{JOB}{part}")
        expect(page.locator(shown).first).to_be_visible()
        found = Axe().run(page)
        assert found.violations_count == 0, f"{part or 'overview'}: {found.generate_report()}"


@pytest.mark.long
def test_the_dashboard_continues_after_the_coordinator_was_killed(show: Show, open_page: Open) -> None:
    page = open_page(show, JOB)
    expect(page.locator(".link")).to_have_text("live")
    port = show.served.port
    show.served.kill()
    expect(page.locator(".band")).to_contain_text("Training does not depend on the coordinator")
    show.served.start(port)
    expect(page.locator(".link")).to_have_text("live")
    expect(page.locator(".band")).to_have_count(0)
    step = show.now()["step"]
    page.wait_for_function(
        "step => Number(document.querySelector('.steps b').textContent.replace(/\\D/g, '')) > step", arg=step
    )


def test_a_log_is_filtered_followed_and_plain_text(show: Show, open_page: Open) -> None:
    folder = show.runs / show.job
    write_log(
        folder, 9, 0, [("info", EVIL), ("info", "step 2 loss 2.5"), ("error", "\x1b[31mIndexError: index 50257\x1b[0m")]
    )
    write_log(folder, 9, 1, [("info", "of the other rank")])
    page = open_page(show, f"{JOB}/log")
    lines = page.get_by_role("list", name="Log lines")
    expect(lines).to_contain_text(EVIL)
    expect(lines).to_contain_text("of the other rank")
    assert page.locator("main img").count() == 0
    write_log(folder, 9, 0, [("info", "a line that came later")])
    expect(lines).to_contain_text("a line that came later")
    page.get_by_role("textbox", name="ranks").fill("1")
    expect(lines.get_by_role("listitem")).to_have_count(1)
    page.get_by_role("textbox", name="ranks").fill("")
    page.get_by_role("button", name="First error").click()
    expect(lines.locator(".ansi-1")).to_have_text("IndexError: index 50257")


def test_stacks_are_taken_after_a_question_and_equal_ones_shown_once(show: Show, open_page: Open) -> None:
    page = open_page(show, JOB)
    page.get_by_role("button", name="Dump stacks").click()
    page.get_by_role("button", name="Capture").click()
    expect(page.get_by_text("7 ranks")).to_be_visible()
    expect(page.get_by_text("__getitem__ data.py:10")).to_be_visible()


def test_a_fatal_dump_is_labelled_with_the_thread_that_crashed(show: Show, open_page: Open) -> None:
    script = (
        "import os, resource, threading\n"
        "def prefetch(): os.abort()\n"
        "resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
        "threading.Thread(target=prefetch).start()\n"
        "threading.Event().wait()\n"
    )
    crash = subprocess.run(
        [sys.executable, "-Xfaulthandler", "-c", script], capture_output=True, text=True, check=False
    )
    label = "async (stack) => (await import('/assets/stacks.js')).placeIn(stack)"
    assert open_page(show).evaluate(label, crash.stderr) == "prefetch <string>:2"


def test_nothing_overflows_on_a_phone(show: Show, open_page: Open) -> None:
    page = open_page(show, JOB, viewport={"width": 390, "height": 800})
    for part in ("", "/charts", "/settings", "/log", "/nodes", "/stacks", "/incidents/1"):
        page.goto(f"{show.served.address}/{JOB}{part}")
        expect(page.locator("main .card").first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, part


def test_without_a_session_the_dashboard_leads_to_the_login_which_refuses_a_wrong_token(
    show: Show, browser: Any
) -> None:
    page = browser.new_page()
    page.goto(show.served.address)
    page.wait_for_url("**/login")
    page.get_by_label("Token").fill("wrong")
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("alert")).to_have_text("Invalid token.")
    page.get_by_label("Token").fill(show.served.token)
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url(lambda url: "/login" not in url)
    assert show.served.token not in page.url
    page.close()


def test_a_finished_job_is_still_shown_when_its_coordinator_is_gone(show: Show, open_page: Open) -> None:
    page = open_page(show, "#/nobody-000000")
    expect(page.get_by_role("heading", name="no job 'nobody-000000' on this coordinator")).to_be_visible()
    page.goto(f"{show.served.address}/{JOB}")
    page.get_by_role("button", name="Stop").click()
    page.get_by_label("Immediately, without saving").check()
    page.get_by_role("dialog").get_by_role("button", name="Stop", exact=True).click()
    expect(page.locator(".state.large")).to_have_text("STOPPED")
    expect(page.get_by_text("zrun resume gpt2-7f3a91")).to_be_visible()
    show.served.kill()
    expect(page.locator(".band")).to_contain_text("This is the final state")
    page.get_by_role("list", name="Incidents, the newest first").get_by_role("link").last.click()
    expect(page.get_by_role("heading", name="Why this is the cause")).to_be_visible()
