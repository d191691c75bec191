"""A job whose agents do not report is shown as UNKNOWN, and its counter runs on. Its state does not change."""

import io
import re
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from msgspec import structs
from rich.console import Console
from tests.simulation.shared import SimulatedCluster, rows

from zrun.cli.commands.inspecting import ls
from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.main import main
from zrun.cli.output.top import render_screen
from zrun.coordinator.api.dashboard_feed import DashboardFeed
from zrun.coordinator.api.responses import DashboardState
from zrun.coordinator.commands import submit_job
from zrun.decisions.events import Submitted
from zrun.decisions.views.decoding import decode, decode_status
from zrun.spec.job import JobSpec, Watchdog, spec_to_dict

JOB = "toy-0001"


@pytest.fixture
def sim(tmp_path, request):
    """A cluster of one node, or of as many as the parameter says, on which a job with the default lease trains."""
    nodes = getattr(request, "param", 1)
    with SimulatedCluster(tmp_path, nodes) as sim:
        spec = JobSpec(name="toy", run=["x.py"], nodes_min=nodes, nodes_max=nodes, nproc_per_node=1)
        (tmp_path / JOB).mkdir()
        spec = structs.replace(spec, watchdog=Watchdog(enabled=False))
        submit_job(sim.cluster, Submitted(JOB, spec_to_dict(spec), str(tmp_path / JOB)))
        sim.commit()
        sim.passes(8.0)
        train(sim, 10)
        yield sim


def train(sim, seconds):
    for _ in range(seconds):
        for rank, node in enumerate(sim.nodes.values()):
            node.says[JOB] = {"rows": rows(int(10 * sim.now), rank)}
        sim.passes(1.0)


def texts(sim):
    """Return what `zrun status`, `zrun top` and `zrun ls` show."""
    job = sim.cluster.jobs[JOB]
    screen = Console(file=io.StringIO(), width=200)
    page = {"story": job.views.history(), "now": DashboardFeed(sim.cluster).now(job)}
    screen.print(render_screen(decode(DashboardState, page), 200, 40))
    row = ls._as_shown(ls._row(JOB, "toy", decode_status(job.summary()), "", None))
    status = describe_status(decode_status(job.views.status()))
    return ["\n".join(status), screen.file.getvalue(), f"{row['state']} {row['reason']}"]


def states(sim):
    return {re.search("[A-Z]{7,}", text)[0] for text in texts(sim)}


@pytest.mark.parametrize(("is_closed", "pause_s"), [(True, 3), (False, 12)])
def test_a_short_pause_in_the_reports_is_not_shown(sim, is_closed, pause_s):
    sim.nodes["n1"].cut(noticed=is_closed)
    sim.passes(pause_s)
    assert states(sim) == {"RUNNING"}


def test_a_restart_of_the_coordinator_is_not_shown(sim):
    sim.coordinator_begins()
    assert states(sim) == {"RUNNING"}
    assert sim.cluster.jobs[JOB].summary()["no_progress_s"] is None


@pytest.mark.parametrize("sim", [2], indirect=True)
def test_a_job_stays_running_while_another_node_shows_its_progress(sim):
    sim.nodes["n2"].cut(noticed=False)
    train(sim, 20)
    assert states(sim) == {"RUNNING"}


@pytest.mark.parametrize("sim", [1, 2], indirect=True)
@pytest.mark.parametrize("is_closed", [True, False])
def test_a_job_is_unknown_until_its_agents_report_again(sim, is_closed):
    for node in sim.nodes.values():
        node.cut(noticed=is_closed)
    sim.passes(20)
    assert states(sim) == {"UNKNOWN"}
    assert all(re.search(rf"no contact with {', '.join(sim.nodes)} for 2[01]s", text) for text in texts(sim))
    assert sim.cluster.jobs[JOB].views.status()["state"] == "RUNNING"

    for node in sim.nodes.values():
        node.comes_back(rebooted=False)
    train(sim, 2)
    assert states(sim) == {"RUNNING"}


@pytest.mark.parametrize("restart_after_s", [20, 100])
def test_the_counter_runs_on_past_the_lease_and_a_restart_of_the_coordinator(sim, restart_after_s):
    sim.nodes["n1"].dies()
    sim.passes(restart_after_s)
    assert sim.cluster.jobs[JOB].summary()["no_progress_s"] == pytest.approx(restart_after_s, abs=2)
    sim.file_writer.drain(60)
    sim.coordinator_begins()
    sim.passes(150)
    before = sim.cluster.jobs[JOB].summary()["no_progress_s"]
    assert before >= 150
    sim.passes(30)
    assert sim.cluster.jobs[JOB].summary()["no_progress_s"] == pytest.approx(before + 30, abs=1)
    assert states(sim) == {"UNKNOWN"}
    assert all(text.count("no contact with n1") == 1 and "no progress for" in text for text in texts(sim))


@pytest.mark.parametrize("wanted", ["unknown", "running"])
def test_ls_finds_such_a_job_by_either_state(sim, wanted, monkeypatch, capsys):
    def iter_jobs(state):
        return [job.summary() for job in sim.cluster.jobs.values() if job.state.state in state.split(",")]

    monkeypatch.setattr(ls, "connect", lambda _: nullcontext(SimpleNamespace(iter_jobs=iter_jobs)))
    sim.nodes["n1"].dies()
    sim.passes(10)
    assert main(["ls", "--coordinator", "http://127.0.0.1:1", "--state", wanted]) == 0
    assert re.search(rf"{JOB} +UNKNOWN", capsys.readouterr().out)
