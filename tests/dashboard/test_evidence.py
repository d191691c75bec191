"""An incident's evidence is headed with the ranks that it comes from, in a real browser."""

import re
import time
from contextlib import closing
from dataclasses import replace

from playwright.sync_api import expect
from tests.dashboard import stage

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.wire.report import Doing

expect.set_options(timeout=60_000)


def test_each_rank_has_its_own_last_lines_and_the_incident_links_to_the_log(show, open_page):
    node = show.nodes[0]
    act = node.acts[show.job]
    act.frozen = act.step(node)
    failure = stage.raised(1, node.node, act.frozen)
    other = replace(failure, rank=0, at=failure.at + 1, last_lines=["loss 7.5", "loss 7.4"])
    other = replace(other, traceback=other.traceback.replace("index 50257", "index 60000"))
    act.failures, act.doing = [failure, other], Doing.FAILED
    show.runs_again(2)
    for attempt, rank in ((1, 0), (1, 1), (1, 2), (2, 1)):
        stage.write_log(show.runs / show.job, attempt, rank, [("info", f"rank {rank} in attempt {attempt}")])

    page = open_page(show, f"#/{show.job}/incidents/1")
    lines = page.locator("section", has=page.get_by_role("heading", name="Last log lines"))
    expect(lines.locator("h3")).to_have_text(["rank 1", "rank 0"])
    expect(lines.locator("pre")).to_have_text(["loss 2.31 loss 2.29", "loss 7.5 loss 7.4"])
    tracebacks = page.locator("section", has=page.get_by_role("heading", name="Tracebacks"))
    expect(tracebacks.locator("h3")).to_contain_text("as on rank 1; the others differ in numbers")
    expect(tracebacks.locator("pre")).to_contain_text("index 50257")

    page.get_by_role("link", name="log of rank").click()
    expect(page.locator(".lines .msg")).to_have_text(["rank 0 in attempt 1", "rank 1 in attempt 1"])


def test_an_incident_has_the_output_of_failed_setup_commands(tmp_path, open_page):
    with closing(stage.Show(tmp_path, sizes=(2,))) as show:
        (node,) = show.begin().nodes
        failure = Failure(-1, "n0", FailureKind.SETUP, time.time(), message="the setup commands failed: code 3")
        node.acts[show.job].fail(node, replace(failure, exit_code=3, last_lines=["<b>no such bucket</b>"]))
        page = open_page(show, f"#/{show.job}/incidents/1")
        output = page.locator("section", has=page.get_by_role("heading", name="Last output"))
        expect(output.locator("h3")).to_have_text("n0 · the setup commands failed: code 3")
        expect(output.locator("pre")).to_have_text("<b>no such bucket</b>")
        page.close()


def test_stacks_begin_with_the_main_thread(show, open_page):
    page = open_page(show, f"#/{show.job}/stacks")
    page.get_by_role("button", name="Capture stacks").click()
    expect(page.locator(".groups pre").first).to_have_text(
        re.compile(r'^Thread \S+ "MainThread".*"storage"', re.DOTALL)
    )
