"""A pod whose whole container is killed, from the cgroup's files to the job's verdict."""

import pytest
from tests.decisions.playbook import After, Playbook, heard, started, submitted, verified
from tests.simulation.shared import SimulatedCluster

from zrun.agent.host.container_memory import ContainerMemory
from zrun.agent.host.hardware import HardwareMonitor
from zrun.cli.output.verdict import format_ending
from zrun.core.host.memory import Memory, read_group_memory
from zrun.decisions.events import NodeCleared
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.decisions.views.decoding import decode_status
from zrun.spec.job import JobSpec, Placement
from zrun.wire.report import Vitals

LIMIT = 64 << 30


@pytest.mark.parametrize(("is_group", "expected"), [(1, [0, 1000, 1000, 0]), (0, [0, 0, 0, 0])])
def test_the_agent_warns_only_of_a_kill_that_would_take_it_too(tmp_path, is_group, expected):
    files = {"self/cgroup": "0::/", "memory.max": 1000, "memory.current": 990, "memory.oom.group": is_group}
    (tmp_path / "self").mkdir()
    for name, value in files.items():
        (tmp_path / name).write_text(f"{value}\n")
    container = ContainerMemory(lambda: read_group_memory(tmp_path, tmp_path))

    warnings = []
    for now, page_cache in ((0, 500), (1, 10), (2, 500), (100, 500)):
        (tmp_path / "memory.stat").write_text(f"inactive_file {page_cache}\n")
        warnings.append(container.near_limit(now))
    assert warnings == expected


def submit(sim):
    labels = {WORKLOAD: "uid"}
    for node in sim.nodes.values():
        node.more["labels"] = labels
    job = sim.submit("toy", len(sim.nodes), placement=Placement(labels=labels))
    sim.passes(8.0)
    return job


def replace_pod(sim, *, near_limit, is_closed=True, after_s=10.0):
    pod = sim.nodes["n1"]
    monitor = HardwareMonitor(lambda: None)
    monitor.container = ContainerMemory(lambda: Memory(free=0 if near_limit else LIMIT // 2, limit=LIMIT))
    pod.vitals = monitor.add_to(Vitals())
    sim.passes(1.0)
    pod.dies(noticed=is_closed)
    sim.passes(after_s)

    pod.vitals = Vitals()
    pod.comes_back(rebooted=True)
    sim.cluster.emit(None, NodeCleared("n1", "its pod"))  # as each new pod does
    sim.passes(40.0)


@pytest.mark.parametrize("pods", [1, 2])
@pytest.mark.parametrize("after_s", [1.0, 60.0])
def test_a_pod_that_vanishes_near_its_limit_has_run_out_of_memory(tmp_path, pods, after_s):
    with SimulatedCluster(tmp_path, pods) as sim:
        job = submit(sim)
        replace_pod(sim, near_limit=True, after_s=after_s)
        assert sim.nodes["n1"].plans[job.id].after_oom

        replace_pod(sim, near_limit=True, after_s=after_s)
        assert (job.state.state, [incident.fault for incident in job.state.incidents]) == ("FAILED", ["oom", "oom"])
        ending = "\n".join(format_ending(decode_status(job.views.status()), "runs/toy", ""))
        assert "n1 has probably run out of memory" in ending
        assert "64.0 GiB" in ending


@pytest.mark.parametrize("pods", [1, 2])
@pytest.mark.parametrize(("near_limit", "is_closed"), [(False, True), (True, False)], ids=["room left", "dead machine"])
def test_any_other_loss_is_one_of_the_node(tmp_path, pods, near_limit, is_closed):
    with SimulatedCluster(tmp_path, pods) as sim:
        job = submit(sim)
        replace_pod(sim, near_limit=near_limit, is_closed=is_closed, after_s=60.0)
        assert [incident.fault for incident in job.state.incidents] == ["node"]
        assert not sim.nodes["n1"].plans[job.id].after_oom


@pytest.mark.parametrize(("advances", "expected"), [(False, "FAILED"), (True, "STARTING")])
def test_the_only_pod_is_replaced_without_end_only_while_the_job_advances(advances, expected):
    labels = {WORKLOAD: "uid"}
    play = Playbook(JobSpec("toy", ["train.py"], nproc_per_node=1, placement=Placement(labels=labels)))
    play.given(submitted(play.spec), heard("a", boot="1", labels=labels))
    for attempt in range(1, 10):
        play.given(heard("a", "running", attempt, boot=str(attempt), labels=labels), started(attempt))
        play.given(verified(attempt, attempt if advances else 1), After(600))
        play.given(heard("a", boot=str(attempt + 1), labels=labels), After(60))
    assert play.done().state == expected
