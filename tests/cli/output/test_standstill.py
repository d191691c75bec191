"""No view shows an old speed, healthy ranks or a rising goodput for a job that stands still.

A real coordinator gets the reports of two simulated nodes. The watchdog is off, so the views must notice by themselves.
"""

import io
import re
from dataclasses import replace
from itertools import pairwise

import pytest
from rich.console import Console
from tests.decisions.playbook import After, asks, heard, running, suspects, verified
from tests.simulation.shared import SimulatedCluster, rows

from zrun.cli.commands.inspecting import ls
from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.output.progress import Progress, format_progress
from zrun.cli.output.top import render_screen
from zrun.coordinator.api.dashboard_feed import DashboardFeed
from zrun.coordinator.api.metrics import Metrics
from zrun.coordinator.api.responses import DashboardState
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RowFlag, pack_rows, unpack_rows
from zrun.decisions.job.state import LARGE_NODES
from zrun.decisions.views.decoding import decode, decode_status
from zrun.decisions.views.goodput import goodput
from zrun.decisions.views.standstill import LARGE_EVERY_S, StandstillWatch
from zrun.spec.job import Watchdog

IN_BARRIER = {
    "flags": RowFlag.ALIVE | RowFlag.STEPPING | RowFlag.IN_COLLECTIVE,
    "coll_op": "barrier",
    "collectives_entered": 7,
}


class Run:
    def __init__(self, sim, nodes=2):
        self.sim = sim
        self.nodes = nodes
        self.job = sim.submit("toy", nodes, watchdog=Watchdog(enabled=False))
        self.step = 5
        sim.passes(8.0)

    def report(self, *changes):
        """Have each rank report its changes to a healthy row, for a second."""
        for rank, change in enumerate(changes):
            row = replace(unpack_rows(rows(self.step, rank))[0], **change)
            says = {"rows": pack_rows([row]), "total_steps": 9000, "metrics": {"tokens_s": 512}}
            self.sim.nodes[f"n{rank + 1}"].says[self.job.id] = says
        self.sim.passes(1.0)

    def train(self, seconds):
        for _ in range(seconds):
            self.step += 10
            self.report(*[{}] * self.nodes)
        return self

    def stand(self, seconds, since=0):
        for age_s in range(since + 1, since + seconds + 1):
            waiting = [{"progress_age_s": age_s, **IN_BARRIER}] * (self.nodes - 1)
            self.report({"progress_age_s": age_s, "phase": Phase.EVAL}, *waiting)
        return self

    def status(self):
        return decode_status(self.job.views.status())

    def page(self):
        return {"story": self.job.views.history(), "now": DashboardFeed(self.sim.cluster).now(self.job)}

    def texts(self):
        screen = Console(file=io.StringIO(), width=200)
        screen.print(render_screen(decode(DashboardState, self.page()), 200, 40))
        return {
            "progress": format_progress(self.status()),
            "status": "\n".join(describe_status(self.status())),
            "top": screen.file.getvalue(),
        }

    def metric(self, name):
        return float(re.search(rf"^{name}\{{.*}} (.*)$", Metrics(self.sim.cluster).text().decode(), re.MULTILINE)[1])

    def goodputs(self):
        return self.status()["goodput"], self.page()["now"]["goodput"], self.metric("zrun_job_goodput_ratio")


@pytest.fixture
def run(tmp_path):
    with SimulatedCluster(tmp_path, 2) as sim:
        yield Run(sim).train(20)


def test_no_view_shows_a_speed_or_a_healthy_rank_until_the_job_goes_on(run):
    assert all("steps/s" in text and "ETA" in text for text in run.texts().values())
    run.stand(20)
    assert not run.job.state.incidents
    for name, text in run.texts().items():
        assert re.search(r"no progress for (19|20|21)s", text), name
        assert not re.search(r"steps/s|tokens|ETA| ok |\d training", text), name
    assert re.search(r"0 +n1 +no progress .*\n +1 +n2 +waiting ", run.texts()["status"])
    assert run.status()["steps_per_s"] is run.page()["now"]["steps_per_s"] is None
    assert run.metric("zrun_job_no_progress_seconds") == pytest.approx(20, abs=1)
    listed = ls._as_shown(ls._row(run.job.id, "toy", decode_status(run.job.summary()), "", None))
    assert listed["reason"].startswith("no progress for ")
    run.train(2)
    assert all("steps/s" in text and "no progress" not in text for text in run.texts().values())
    assert run.texts()["status"].count(" ok ") == 2
    assert run.metric("zrun_job_no_progress_seconds") == 0


def test_a_large_job_is_looked_at_less_often_and_its_standstill_is_still_dated_back(tmp_path, monkeypatch):
    looks = []
    look = StandstillWatch.look
    monkeypatch.setattr(StandstillWatch, "look", lambda *arguments: looks.append(look(*arguments)))
    with SimulatedCluster(tmp_path, LARGE_NODES) as sim:
        run = Run(sim, LARGE_NODES)
        looks.clear()
        run.train(20)
        assert len(looks) == pytest.approx(20 / LARGE_EVERY_S, abs=1)
        run.stand(10)
        assert run.metric("zrun_job_no_progress_seconds") == pytest.approx(10, abs=1)
        run.train(2)
        assert run.metric("zrun_job_no_progress_seconds") == 0


def test_goodput_falls_during_a_standstill_and_does_not_jump_up_at_a_stop(run):
    trained_s = run.page()["now"]["spent"]["train"]
    run.stand(6)
    readings = [run.stand(1, since).goodputs() for since in range(6, 40)]
    assert all(new < old for earlier, later in pairwise(readings) for old, new in zip(earlier, later, strict=True))
    spent = run.page()["now"]["spent"]
    assert (spent["train"], spent["hang"]) == pytest.approx((trained_s, 40), abs=1)
    run.sim.tell(run.job, "stop", now=True)
    for node in run.sim.nodes.values():
        node.says.clear()
    run.sim.passes(3.0)
    assert run.job.state.has_ended
    assert run.job.views.verdict()["goodput"] <= readings[-1][0]


@pytest.mark.parametrize("goes_on", [True, False])
def test_the_coordinators_own_freeze_is_no_standstill_unless_the_ranks_say_so(run, goes_on):
    run.sim.now += 28.0
    run.sim.wall += 28.0
    run.sim.sweep.run()
    assert (run.status()["no_progress_s"], run.status()["no_step_s"]) == (None, None)
    assert "hang" not in run.page()["now"]["spent"]
    if goes_on:
        assert run.train(2).status()["no_progress_s"] is None
    else:
        assert run.stand(2, since=28).status()["no_progress_s"] == pytest.approx(30, abs=1)


def test_nodes_that_have_died_during_the_coordinators_freeze_stand_still(run):
    for node in run.sim.nodes.values():
        node.dies(noticed=False)
    run.sim.now += 28.0
    run.sim.passes(4.0)
    assert run.status()["no_progress_s"] == pytest.approx(32, abs=1)


def test_an_evaluation_on_one_rank_has_no_speed_but_is_no_standstill(run):
    before = run.status()["goodput"]
    for age_s in range(1, 21):
        run.report({"phase": Phase.EVAL}, {"progress_age_s": age_s, **IN_BARRIER})
    assert re.fullmatch(r"step 205/9000  no step for \d\ds", run.texts()["progress"])
    assert re.search(r"0 +n1 +ok .*\n +1 +n2 +waiting ", run.texts()["status"])
    assert run.status()["goodput"] > before


def test_long_steps_keep_their_speed(tmp_path):
    with SimulatedCluster(tmp_path, 2) as sim:
        run = Run(sim)
        speeds = []
        for second in range(150):
            run.step += second % 30 == 0
            run.report(*[{"progress_age_s": second % 30, "step_s": 30.0}] * 2)
            speeds.append(run.status()["steps_per_s"])
        assert None not in speeds[60:]


@pytest.mark.parametrize(("cpu", "stalled"), [(0.0, True), (1.0, False)])
def test_before_the_first_step_only_idle_ranks_stand_still(run, cpu, stalled):
    loading = {"step": 0, "step_s": 0.0, "phase": Phase.SETUP, "progress_age_s": 90.0, "cpu_cores_used": cpu}
    run.report(loading, loading | IN_BARRIER | {"cpu_cores_used": 1.0})
    run.sim.passes(1.0)
    assert bool(run.status()["no_progress_s"]) is stalled


def test_ranks_that_leave_the_work_to_other_processes_never_stand_still(run):
    run.report(*[{"progress_age_s": 900.0, "flags": RowFlag.ALIVE | RowFlag.UNSEEN}] * 2)
    run.sim.passes(1.0)
    assert run.status()["no_progress_s"] is None


def test_a_log_file_gets_one_line_about_a_standstill(run):
    log = io.StringIO()
    progress = Progress(log, now=-10.0)
    progress.update(run.status(), 0.0)
    for since in range(60):
        progress.update(run.stand(1, since).status(), since + 1.0)
    assert re.fullmatch(r"step 205/9000 .*ETA.*\nstep 205/9000  no progress for 3\ds\n", log.getvalue())


def test_a_suspected_hang_in_which_the_job_is_stopped_stays_unproductive():
    play = running().given(verified(1, 50), After(20.0), suspects(1, blind_s=2.0), After(8.0))
    before = goodput(play.job, play.now)
    play.given(asks("stop"), heard("a", "idle", 1, step=50))
    assert play.job.has_ended
    assert goodput(play.job, play.now) <= before


def test_a_job_takes_steps_while_one_rank_has_joined(run):
    joined = {"step": run.step}
    for _ in range(20):
        run.step += 10
        run.report(joined, {})
    assert run.status()["no_step_s"] is None
