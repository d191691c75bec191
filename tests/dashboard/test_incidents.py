"""A live hang and the cost of its incident, in a real browser."""

from contextlib import closing
from dataclasses import replace

from msgspec import structs
from playwright.sync_api import expect
from tests.dashboard import stage

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.rows import RowFlag
from zrun.spec.job import Restart, Watchdog

expect.set_options(timeout=60_000)
STALLED = RowFlag.ALIVE | RowFlag.STOPS_AT_STEP | RowFlag.STEPPING | RowFlag.RECORDER


def test_a_hang_shows_its_line_and_one_collective_and_then_its_cost(tmp_path, open_page, monkeypatch):
    spec, report = stage.spec_of(ranks=2), stage.Act.report
    watched = structs.replace(spec, watchdog=Watchdog(step_s=5.0, patience_s=3600.0))
    monkeypatch.setattr(stage, "spec_of", lambda **_: watched)

    def report_stall(act, node):
        positions = {
            "0": GroupPosition(0, 166, "all_reduce", 4, True),
            "1": GroupPosition(0, 165, "all_reduce", 4, False),
        }
        stall = {
            "standings": {rank: [at.pack()] for rank, at in positions.items()},
            "source_lines": {"1": "train.py:12"},
        }
        return structs.replace(report(act, node), **(stall if act.odd else {}))

    monkeypatch.setattr(stage.Act, "report", report_stall)
    with closing(stage.Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        expect(page.locator(".rank-table")).to_be_visible()
        (node,) = show.nodes
        act, still = (
            node.acts[show.job],
            {"progress_age_s": 9.0, "coll_age_s": 9.0, "cpu_cores_used": 0.0, "state": "S"},
        )
        act.frozen = act.step(node)
        act.odd = {
            0: {**still, "flags": STALLED | RowFlag.IN_COLLECTIVE, "coll_op": "all_reduce", "collectives_entered": 219},
            1: {**still, "flags": STALLED, "coll_op": "all_reduce", "collectives_entered": 218},
        }
        expect(page.locator(".cause h2")).to_have_text("rank 1 stalled at train.py:12")
        expect(page.locator(".cause .where")).to_contain_text("waiting: rank 0, in all_reduce #166")
        expect(page.locator(".reason")).to_contain_text("watchdog.patience")
        expect(page.locator(".stall")).to_contain_text("Unless it goes on, zrun restarts the job at")
        rows = page.locator(".rank-table tbody tr")
        expect(rows.nth(0)).to_contain_text("all_reduce #166")
        expect(rows.nth(1)).to_contain_text("hung")
        expect(rows.nth(0)).to_contain_text("waiting")
        expect(page.locator(".steps")).to_contain_text("no progress for")
        expect(page.locator(".steps")).not_to_contain_text("per step")
        show.fault(stage.killed, 1)
        show.runs_again(2)
        expect(page.locator(".incident-list .parts")).to_contain_text("restore unknown")
        page.locator(".incident-list a").first.click()
        expect(page.locator("pre.rows")).to_contain_text("in all_reduce #166, last progress")
        card = page.get_by_role("region", name="Cost")
        expect(card.locator("dt")).to_have_text(
            ["detection", "teardown", "waiting", "set-up", "restore", "first step", "repeated steps"]
        )
        expect(card.locator("dd.dim")).to_have_text(["unknown"] * 2)
        expect(card).to_contain_text("The set-up includes the restore and the first step.")
        page.close()


def test_a_bug_gets_advice_instead_of_a_resume_command(tmp_path, open_page, monkeypatch):
    spec = structs.replace(stage.spec_of(ranks=2), restart=Restart(policy="never"))
    monkeypatch.setattr(stage, "spec_of", lambda **_: spec)
    monkeypatch.setattr(stage, "SAVE_STEPS", stage.TOTAL)  # with a checkpoint, the advice would go on to a resume
    with closing(stage.Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        place = {"where": "<b>data</b>.py:10", "traceback": '  File "/project/<b>data</b>.py", line 10, in read\n'}
        show.fault(lambda *at: replace(stage.raised(*at), exception="TypeError", **place), 1)
        expect(page.locator(".actions")).to_contain_text("Next fix the error at <b>data</b>.py:10")
        expect(page.locator(".actions")).not_to_contain_text("zrun resume")
        page.close()


def test_ranks_that_took_different_paths_are_listed_and_none_has_crashed(tmp_path, open_page):
    def exits(rank, node, step):
        return Failure(rank, node, FailureKind.EARLY, 1.0, exit_code=0, step=step, phase="done")

    with closing(stage.Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        show.fault(exits, 1)
        show.runs_again(2)
        page.locator(".incident-list a").first.click()
        expect(page.locator(".cause h2")).to_have_text("the ranks took different paths")
        expect(page.locator(".paths tbody td")).to_contain_text(["rank 1", "exited with code 0"])
        expect(page.locator("article.incident")).not_to_contain_text("crash")
        page.close()
