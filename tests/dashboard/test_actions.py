"""Save, Restart and Stop in a real browser: what each promises, and what it reports."""

import re
import signal
from contextlib import closing
from datetime import UTC, datetime

import psutil
import pytest
from msgspec import structs
from playwright.sync_api import expect
from tests.coordinator.conftest import eventually
from tests.dashboard import stage

from zrun.cli.output.slowness import format_time
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RowFlag
from zrun.core.ipc.time_account import SEES_READS, Part
from zrun.spec.job import Watchdog
from zrun.wire.order import End
from zrun.wire.report import Protection

expect.set_options(timeout=60_000)
FROZEN_S = 7.0
"""Longer than the shortest standstill."""
PLAIN = RowFlag.ALIVE | RowFlag.STEPPING
STILL = {"progress_age_s": 12.0, "coll_age_s": 12.0, "cpu_cores_used": 0.0, "state": "S"}
STALLED = PLAIN | RowFlag.STOPS_AT_STEP | RowFlag.RECORDER


@pytest.fixture
def show(tmp_path):
    """Each test has a job of its own, and begins it."""
    with closing(stage.Show(tmp_path, sizes=(2,))) as show:
        yield show


def ask(page, action):
    page.locator(".actions").get_by_role("button", name=action).click()
    return page.get_by_role("dialog")


def confirm(page):
    page.get_by_role("dialog").locator("button.go").click()
    expect(page.get_by_role("dialog")).to_have_count(0)
    return page.get_by_role("status", name="Result")


def hold_at_step(show, step):
    (node,) = show.nodes
    act = node.acts[show.job]
    act.frozen = step
    eventually(lambda: show.now()["step"] == step, f"step {step}")
    return act


def obey_only_a_kill(monkeypatch):
    """Ranks that hang, or are busy, never reach the step at which they would save."""
    obey = stage.Act.obey

    def obey_unless_saving(act, order, node):
        if order.ending is None or order.ending.how is End.KILL:
            obey(act, order, node)

    monkeypatch.setattr(stage.Act, "obey", obey_unless_saving)


def test_a_save_reports_its_step_and_is_refused_while_the_job_starts(show, open_page):
    page = open_page(show.begin(), f"#/{show.job}")
    act = hold_at_step(show, 20_001)
    expect(page.locator(".saved").get_by_role("row", name=re.compile("^disk 20,000"))).to_be_visible()
    expect(ask(page, "Save now")).to_contain_text("All ranks write a checkpoint")
    result = confirm(page)
    expect(result).to_contain_text("waiting for the save")  # the checkpoint of step 20,000 came before the request
    act.frozen = 20_101
    expect(result).to_contain_text("saved step 20100")

    show.nodes[0].step_s = 1e6  # the next attempt stays in its first step
    expect(ask(page, "Restart")).to_contain_text("A new attempt continues from there.")
    expect(confirm(page)).to_contain_text("attempt 2 is starting")
    dialog = ask(page, "Save now")
    expect(dialog.get_by_role("alert")).to_contain_text("cannot save while it is STARTING. Try again once")
    expect(dialog.locator("button.go")).to_be_disabled()
    act.frozen = 20_150
    expect(dialog.locator("button.go")).to_be_enabled()
    expect(result).to_contain_text("attempt 2 has started from step 20,100")
    dialog.get_by_role("button", name="Cancel").click()

    expect(ask(page, "Stop")).to_contain_text("It can be resumed from there.")
    expect(confirm(page)).to_contain_text("the job ended STOPPED")


def test_a_result_keeps_the_time_of_its_request_through_a_later_failure(show, open_page):
    page = open_page(show.begin(), f"#/{show.job}", locale="en-US", timezone_id="UTC")
    page.clock.set_fixed_time(datetime(2020, 3, 4, 5, 6, 7, tzinfo=UTC))
    ask(page, "Restart")
    result = confirm(page)
    dated = "Your request of Mar 4, 2020 05:06:07 · Restart: attempt 2 has started"
    expect(result).to_contain_text(dated)
    show.runs_again(2)

    page.clock.set_fixed_time(datetime(2020, 3, 4, 5, 6, 9, tzinfo=UTC))
    show.fault(stage.killed, 1)
    expect(page.locator(".attempts tbody tr")).to_have_count(3)
    expect(result).to_contain_text(dated)


def test_a_loop_that_zrun_cannot_save_is_promised_no_save(show, open_page, monkeypatch):
    report = stage.Act.report

    def report_plain_loop(act, node):
        act.odd, act.resumed = {rank: {"flags": PLAIN} for rank in (0, 1)}, 0
        unsaved = {"checkpoints": [], "memory": None, "mirrored_step": 0, "protection": Protection(loop="plain")}
        return structs.replace(report(act, node), **unsaved)

    monkeypatch.setattr(stage.Act, "report", report_plain_loop)
    page = open_page(show.begin(), f"#/{show.job}")
    dialog = ask(page, "Save now")
    expect(dialog.get_by_role("alert")).to_contain_text("cannot save on request")
    expect(dialog.locator("button.go")).to_be_disabled()
    dialog.get_by_role("button", name="Cancel").click()
    expect(ask(page, "Restart")).to_contain_text("the job will start over from step 1")
    expect(confirm(page)).to_contain_text("attempt 2 has started over from step 1")
    expect(page.locator(".attempts .origin").first).to_contain_text("the beginning")
    expect(ask(page, "Stop")).to_contain_text("a later launch would start over from step 1")
    dialog.get_by_label("Immediately").check()
    expect(dialog).to_contain_text(re.compile("killed at once.*start over from step 1.*--now"))


def test_a_restart_that_waits_for_its_save_shows_its_deadline(show, open_page, monkeypatch):
    obey_only_a_kill(monkeypatch)
    spec = structs.replace(stage.spec_of(ranks=2), stop_grace_s=3 * 3600.0)
    monkeypatch.setattr(stage, "spec_of", lambda **_: spec)
    page = open_page(show.begin(), f"#/{show.job}")
    ask(page, "Restart")
    expect(confirm(page)).to_contain_text("Restart: requested")
    expect(page.get_by_text(re.compile(r"Ranks that have not exited in (3h 0m|2h \d+m) are killed"))).to_be_visible()
    expect(ask(page, "Restart")).to_contain_text("already recovering")


def test_a_restart_ends_a_hang_in_which_a_save_is_lost(show, open_page, monkeypatch):
    """Neither the patience nor the grace period ends within this test."""
    obey_only_a_kill(monkeypatch)
    watchdog = Watchdog(step_s=5.0, patience_s=3600.0)
    spec = structs.replace(stage.spec_of(ranks=2), watchdog=watchdog, stop_grace_s=3600.0)
    monkeypatch.setattr(stage, "spec_of", lambda **_: spec)
    page = open_page(show.begin(), f"#/{show.job}")
    eventually(lambda: show.now()["spent"].get("train", 0) > 15, "more training than the hang claims")
    act = hold_at_step(show, 20_050)
    act.odd = {
        0: {**STILL, "flags": STALLED | RowFlag.IN_COLLECTIVE, "coll_op": "all_reduce", "collectives_entered": 219},
        1: {**STILL, "flags": STALLED, "coll_op": "all_reduce", "collectives_entered": 218},
    }
    expect(page.locator(".cause")).to_contain_text("Suspected; no action taken yet")
    expect(page.locator(".stall")).to_contain_text(re.compile(r"zrun restarts the job at .* \d\d:\d\d:\d\d\."))
    expect(page.locator(".head code", has_text="zrun restart")).to_be_visible()
    expect(page.locator("main")).not_to_contain_text("`")

    expect(ask(page, "Save now")).to_contain_text("Its ranks save only if they go on.")
    save = confirm(page)
    expect(save).to_contain_text("the job is stalled, and saves only if it goes on")

    other = open_page(show, "#/")
    expect(other.locator(".why code", has_text="zrun restart")).to_be_attached()
    other.get_by_role("link", name="gpt2").click()
    expect(ask(other, "Restart")).to_contain_text(re.compile("end without a save.*the job will resume from zrun's"))
    trained_s = show.now()["spent"]["train"]
    expect(confirm(other)).to_contain_text("attempt 2 has started from step 20,049")
    expect(save).to_contain_text("attempt 1 ended before it saved")

    expect(page.locator(".incident-list .cost").first).to_contain_text(re.compile("recovered in.*repeated"))
    expect(page.locator(".attempts tbody tr").last).to_contain_text("failed · incident")
    expect(page.locator(".goodput")).to_contain_text("hung or stalled")
    expect(page.locator(".goodput .big")).to_have_text(re.compile(r"^[1-9]\d?\.\d %$"))
    spent = show.now()["spent"]
    assert spent["train"] >= trained_s - 1, "the hang is taken from the training only once"
    assert min(spent.values()) >= 0
    page.locator(".attempts").get_by_role("link", name="incident").click()
    expect(page.get_by_role("region", name="Cost")).to_be_visible()


@pytest.mark.parametrize("action", ["Stop", "Restart"])
def test_a_request_that_is_cancelled_while_the_coordinator_is_silent_is_never_sent(show, open_page, action):
    page = open_page(show.begin(), f"#/{show.job}")
    held, posts = [], []
    page.on("request", lambda request: posts.append(request.url) if request.method == "POST" else None)
    dialog = ask(page, action)
    expect(dialog).to_contain_text("All ranks save")
    page.route("**/forecast", lambda route: held.append(route))  # noqa: PLW0108 - Playwright inspects the handler
    dialog.locator("button.go").click()
    expect(dialog.locator("button.go")).to_have_text("Checking…")
    dialog.get_by_role("button", name="Cancel").click()
    eventually(lambda: page.evaluate("true") and held)
    with page.expect_event("requestfinished", lambda request: request == held[-1].request):
        for route in held:
            route.continue_()
    page.unroute("**/forecast")

    expect(ask(page, "Save now").get_by_role("button", name="Cancel")).to_be_focused()
    expect(confirm(page)).to_contain_text(re.compile("waiting for the save|saved step"))
    assert [url.rpartition("/")[2] for url in posts] == ["save"]


def test_a_request_to_a_frozen_coordinator_is_shown_as_sent(show, open_page):
    page = open_page(show.begin(), f"#/{show.job}")
    expect(page.locator(".rank-table")).to_contain_text("ago")
    expect(ask(page, "Stop")).to_contain_text("All ranks save")
    show.served.process.send_signal(signal.SIGSTOP)
    result = confirm(page)
    expect(result).to_contain_text("Stop: sent, and not answered yet. It cannot be taken back")
    expect(page.locator(".ranks")).to_contain_text("What they do now is unknown.")
    expect(page.locator(".ranks .legend")).to_have_text(re.compile(r"^2 \w+ at \d\d:\d\d:\d\d$"))
    expect(page.locator(".rank-table")).not_to_contain_text("ago")
    show.served.process.send_signal(signal.SIGCONT)
    expect(result).to_contain_text("the job ended STOPPED")


def test_a_stop_in_a_hang_promises_no_save_and_draws_no_computing(show, open_page, monkeypatch):
    obey_only_a_kill(monkeypatch)
    watchdog = Watchdog(step_s=5.0, patience_s=3600.0)
    spec = structs.replace(stage.spec_of(ranks=2), watchdog=watchdog, stop_grace_s=3600.0)
    monkeypatch.setattr(stage, "spec_of", lambda **_: spec)
    page = open_page(show.begin(), f"#/{show.job}")
    act = show.nodes[0].acts[show.job]
    act.sees, act.shares = SEES_READS, {Part.DATA: 0.01}
    chart = page.get_by_role("figure", name="Where the time goes")
    expect(chart).to_contain_text("computing and the rest 99 %")
    step = act.frozen = act.step(show.nodes[0])
    act.odd = {
        0: {**STILL, "flags": STALLED | RowFlag.IN_COLLECTIVE, "coll_op": "all_reduce", "collectives_entered": 219},
        1: {**STILL, "flags": STALLED, "coll_op": "all_reduce", "collectives_entered": 218},
    }
    expect(page.locator(".cause")).to_contain_text("Suspected; no action taken yet")
    expect(page.locator(".steps")).to_contain_text("no progress for")
    expect(ask(page, "Stop")).to_contain_text("The job appears to hang.")
    confirm(page)
    expect(page.locator(".head .state")).to_have_text("STOPPING")
    dialog = ask(page, "Stop")
    expect(dialog).to_contain_text("The job appears to hang. Unless it goes on, its ranks are killed")

    # The step ends after all, and the ranks' accounts take it for a long computation.
    act.frozen, act.odd = step + 90_000, {}
    expect(dialog).to_contain_text("The job is already stopping. Another request makes no further save.")
    dialog.get_by_label("Immediately").check()
    expect(confirm(page)).to_contain_text("the job ended STOPPED")
    expect(page.locator(".goodput")).to_contain_text("hung or stalled")
    expect(chart).to_contain_text(re.compile(r"hung or stalled [1-9]\d %"))
    time = show.served.get(f"/api/jobs/{show.job}")["time"]
    assert time["hang"] * time["seconds"] == pytest.approx(show.now()["spent"]["hang"], rel=0.01)
    assert re.match(r"time: [1-9]\d% hung or stalled, ", format_time(time))


@pytest.mark.parametrize("action", ["Restart", "Stop"])
def test_the_time_of_a_freeze_in_which_the_job_has_trained_is_no_hang(show, open_page, action):
    page = open_page(show.begin(), f"#/{show.job}")
    act = hold_at_step(show, 1001)
    dialog = ask(page, action)
    expect(dialog).to_contain_text("All ranks save")
    before = show.now()["spent"].get("train", 0.0)

    # The node's reports must come after the request, as when they wait in the coordinator's socket.
    (node,) = show.nodes
    node.has_voice.clear()
    show.served.process.send_signal(signal.SIGSTOP)
    result = confirm(page)
    expect(result).to_contain_text("sent, and not answered yet")
    page.wait_for_timeout(FROZEN_S * 1000)
    assert psutil.Process(show.served.process.pid).status() == psutil.STATUS_STOPPED, "another SIGCONT has come"
    act.frozen = 2001
    show.served.process.send_signal(signal.SIGCONT)
    eventually(lambda: show.now()["state"] != "RUNNING", "the request")
    eventually(lambda: show.now()["no_progress_s"], "a look at the old reports")
    act.failures = [stage.ended_by_zrun(rank, "n0", 2001) for rank in (0, 1)]
    node.has_voice.set()
    expect(result).to_contain_text(re.compile("the job ended STOPPED|attempt 2 has started"))
    expect(page.locator(".goodput")).to_contain_text("training")
    expect(page.locator(".goodput")).not_to_contain_text("hung or stalled")
    spent = show.now()["spent"]
    assert spent["train"] + spent.get("again", 0.0) >= before + FROZEN_S


def test_a_stop_early_in_a_hang_gives_the_hang_its_row(show, open_page, monkeypatch):
    obey_only_a_kill(monkeypatch)
    spec = structs.replace(stage.spec_of(ranks=2), stop_grace_s=3600.0)
    monkeypatch.setattr(stage, "spec_of", lambda **_: spec)
    page = open_page(show.begin(), f"#/{show.job}")
    eventually(lambda: show.now()["spent"].get("train", 0) > 4, "some training")
    dialog = ask(page, "Stop")
    expect(dialog).to_contain_text("All ranks save")
    confirm(page)
    expect(page.locator(".head .state")).to_have_text("STOPPING")
    assert "hang" not in show.now()["spent"]

    # Only now do the ranks say that they have stood still since 3 s before the request.
    act = show.nodes[0].acts[show.job]
    act.frozen = act.step(show.nodes[0])

    def is_counted():
        spent = show.now()["spent"]
        act.odd = {rank: {**STILL, "progress_age_s": spent["stop"] + 3.0} for rank in (0, 1)}
        return "hang" in spent

    eventually(is_counted, "the hang")
    expect(page.locator(".goodput")).to_contain_text("hung or stalled")
    ask(page, "Stop").get_by_label("Immediately").check()
    expect(confirm(page)).to_contain_text("the job ended STOPPED")
    expect(page.locator(".goodput")).to_contain_text("hung or stalled")


def test_a_long_save_at_a_stop_is_shown_as_a_save(show, open_page):
    page = open_page(show.begin(), f"#/{show.job}")
    act = show.nodes[0].acts[show.job]
    act.shares = {Part.DATA: 0.01}
    act.frozen = act.step(show.nodes[0])
    act.odd = {rank: {"phase": Phase.SAVE} for rank in (0, 1)}
    expect(page.locator(".goodput")).to_contain_text("blocked on saves")
    act.odd = {rank: {**STILL, "phase": Phase.SAVE} for rank in (0, 1)}
    expect(page.locator(".steps")).to_contain_text("no progress for")
    ask(page, "Stop")
    expect(confirm(page)).to_contain_text("the job ended STOPPED")
    expect(page.locator(".goodput")).to_contain_text("blocked on saves")
    expect(page.locator(".goodput")).not_to_contain_text("hung or stalled")


def test_steps_that_an_immediate_stop_discards_are_lost(show, open_page, monkeypatch):
    monkeypatch.setattr(stage, "SAVE_STEPS", 30_000)
    page = open_page(show.begin(), f"#/{show.job}")
    hold_at_step(show, 59_000)
    eventually(lambda: show.now()["spent"].get("train", 0) > 2, "some training")
    ask(page, "Stop").get_by_label("Immediately").check()
    show.nodes[0].acts[show.job].failures = [stage.ended_by_zrun(rank, "n0", 59_000) for rank in (0, 1)]
    expect(confirm(page)).to_contain_text("the job ended STOPPED")
    expect(page.locator(".goodput")).to_contain_text("steps lost or repeated")
    spent = show.now()["spent"]
    assert spent["again"] / spent["train"] == pytest.approx(29 / 30, rel=0.05)


def test_a_viewer_gets_no_buttons(show, browser):
    show.begin()
    with closing(browser.new_context()) as context:
        context.set_default_timeout(60_000)
        page = context.new_page()
        token = derive_scoped_token(show.served.token, Grant(Scope.VIEWER))
        with page.expect_response("**/api/session") as answer:
            page.goto(f"{show.served.address}/login?job={show.job}#token={token}")
        assert answer.value.json() == {"scope": "viewer"}
        expect(page.locator(".rank-table")).to_be_visible()
        expect(page.locator(".actions")).to_have_text(f"zrun status {show.job}Copy")
        page.get_by_role("link", name="Stacks").click()
        expect(page.locator(".stacks")).to_contain_text("No stacks captured yet")
        expect(page.locator(".stacks button")).to_have_count(0)
