"""A one-node job whose agent shuts down moves to a node that sees its files, and otherwise waits for its own."""

import pytest
from tests.simulation.shared import SimulatedCluster

from zrun.coordinator.final_saves import running_jobs
from zrun.core.states import JobState
from zrun.decisions.actions import PublishState
from zrun.decisions.events import CheckpointCommitted, NodeDrained, ProtectionReported, ScriptSaved
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.spec.job import Placement, Restart
from zrun.wire.report import MemoryCopy, Persisted, Protection, ScriptSave

SAVE = "/scratch/last.pt"


@pytest.fixture
def sim(tmp_path):
    with SimulatedCluster(tmp_path, 2) as cluster:
        yield cluster


def start(sim, save=SAVE, **spec):
    job = sim.submit("toy", workdir="/code", **spec)
    sim.passes(3.0)
    assert sim.on(job) == ["n1"]
    if save:
        sim.cluster.emit(job.id, ScriptSaved(1, ScriptSave(4, save)))
    return job


def told(sim, job):
    """Return the reasons that the job has given."""
    machine = JobMachine(job.id)
    entries = [entry for entry in sim.journal.entries if entry.job == job.id]
    actions = [action for entry in entries for action in machine.handle(entry.event, entry.n, entry.at)]
    return "\n".join(action.reason for action in actions if isinstance(action, PublishState))


def is_held(sim, job):
    return sim.cluster.order_book.nodes["n1"].jobs[job.id].hand_over


def signal(sim, job):
    sim.nodes["n1"].more = {"leaving_in_s": 600.0}
    sim.nodes["n1"].says.setdefault(job.id, {})["term_seen"] = True


def shut_down(sim, job):
    """The agent on n1 gets SIGTERM, and exits once nothing holds it."""
    signal(sim, job)
    sim.passes(3.0)
    assert job.state.has_ended or not is_held(sim, job)
    sim.nodes["n1"].dies()
    sim.passes(8.0)


def come_back(sim):
    node = sim.nodes["n1"]
    node.more = {}
    node.says = {}
    node.comes_back(rebooted=True)
    sim.passes(8.0)


@pytest.mark.parametrize("spares", [0, 1])
def test_it_moves_to_a_node_that_sees_its_save(sim, spares):
    job = start(sim, placement=Placement(spares=spares))
    shut_down(sim, job)
    assert (sim.on(job), job.state.attempt, job.state.relocation) == (["n2"], 2, None)
    assert f"attempt 2 on n2 after incident 1: preemption; the newest save is {SAVE}" in told(sim, job)
    assert not sim.cluster.node_registry.conduct, "a shutdown is no fault of the node"


def start_without_steps(sim, **says):
    job = sim.submit("toy")
    sim.nodes["n1"].says[job.id] = {"rows": b"", **says}
    sim.passes(3.0)
    return job


@pytest.mark.parametrize("are_steps_seen", [True, False])
def test_a_training_without_a_known_save_waits_for_its_own_node(sim, are_steps_seen):
    job = start(sim, save="") if are_steps_seen else start_without_steps(sim, unwatched=True)
    shut_down(sim, job)
    assert (sim.on(job), job.state.attempt) == ([], 1)
    assert "n2 may lack what the script has saved on n1" in job.state.reason
    come_back(sim)
    assert sim.on(job) == ["n1"]


def test_without_a_step_or_a_save_it_moves_and_says_that_it_may_start_over(sim):
    job = start_without_steps(sim)
    shut_down(sim, job)
    assert sim.on(job) == ["n2"]
    assert "may start over" in told(sim, job)


@pytest.mark.parametrize("spares", [0, 1])
@pytest.mark.parametrize(
    ("path", "stamp", "reason"),
    [
        (SAVE, "", f"n2 does not see {SAVE}"),
        (SAVE, "another job's", f"n2 has another {SAVE} than n1"),
        ("/code/x.py", "", "n2 does not see /code/x.py"),
        ("/code/x.py", "an older copy", "n2 has another /code/x.py than n1"),
    ],
)
def test_it_waits_for_its_own_node_if_the_other_lacks_a_file(sim, path, stamp, reason, spares):
    sim.nodes["n2"].stamps = {path: stamp}
    job = start(sim, placement=Placement(spares=spares))
    shut_down(sim, job)
    assert (job.state.state, job.state.attempt) == (JobState.RECOVERING, 1)
    assert job.state.reason == f"waiting for a node: n1 is unreachable; {reason}"

    other = sim.submit("other")
    sim.coordinator_begins()
    sim.passes(15.0)
    assert (sim.on(job), sim.on(other)) == ([], ["n2"])
    queued = sim.submit("queued")
    come_back(sim)
    assert (sim.on(job), sim.on(queued)) == (["n1"], [])


def test_it_needs_the_run_directory_and_zruns_checkpoint(sim):
    job = start(sim, save="")
    checkpoint = f"{job.folder.root}/checkpoints/step-000004"
    sim.cluster.emit(job.id, CheckpointCommitted(1, 4, "", checkpoint, 1))
    sim.nodes["n2"].stamps = {checkpoint: ""}
    shut_down(sim, job)
    assert job.state.reason.endswith(f"n2 does not see {checkpoint}")
    sim.nodes["n2"].stamps = {str(job.folder.node("n1")): ""}
    sim.passes(8.0)
    assert job.state.reason.endswith(f"n2 does not see {job.folder.node('n1')}")
    sim.nodes["n2"].stamps = {}
    sim.passes(8.0)
    assert sim.on(job) == ["n2"], "the files may show late"


@pytest.mark.parametrize("stamps", [{SAVE: ""}, None])
def test_it_passes_over_a_node_without_the_save_or_without_an_answer(tmp_path, stamps):
    with SimulatedCluster(tmp_path, 3) as sim:
        sim.nodes["n2"].stamps = stamps
        job = start(sim)
        shut_down(sim, job)
        sim.passes(30.0)
        assert sim.on(job) == ["n3"]


def test_a_save_in_an_object_store_needs_no_comparison(sim):
    job = start(sim, save="s3://bucket/last.pt")
    shut_down(sim, job)
    assert sim.on(job) == ["n2"]


def test_it_waits_if_its_node_is_gone_before_it_has_examined_the_save(sim):
    job = start(sim)
    sim.nodes["n1"].stamps = None
    signal(sim, job)
    sim.passes(3.0)
    assert is_held(sim, job)
    sim.nodes["n1"].dies()
    sim.passes(8.0)
    assert f"n2 may lack the save {SAVE}" in job.state.reason
    sim.tell(job, "stop")
    sim.tell(job, "resume")
    sim.passes(3.0)
    assert sim.on(job) == ["n2"], "a resume takes any node, as always"


def test_it_waits_if_the_script_has_loaded_a_checkpoint_that_zrun_cannot_name(sim):
    job = start(sim, save="")
    sim.cluster.emit(job.id, ProtectionReported(1, Protection(loop="plain", has_loaded=True)))
    shut_down(sim, job)
    assert "n2 may lack the checkpoint that the script has loaded on n1" in job.state.reason


def test_its_own_node_must_still_have_the_save_and_may_be_drained(sim):
    sim.nodes["n2"].stamps = {SAVE: ""}
    job = start(sim)
    sim.cluster.drain(NodeDrained("n1", "admin"))
    shut_down(sim, job)
    sim.nodes["n1"].stamps = {SAVE: ""}
    come_back(sim)
    assert job.state.reason == f"waiting for a node: each of n1, n2 does not see {SAVE}"
    sim.nodes["n1"].stamps = {}
    sim.passes(8.0)
    assert sim.on(job) == ["n1"]


def test_a_snapshot_is_written_before_the_job_moves(sim):
    job = start(sim, save="")
    signal(sim, job)
    says = sim.nodes["n1"].says[job.id]
    says["snapshot"] = MemoryCopy(4, 100)
    sim.passes(20.0)
    assert (sim.on(job), is_held(sim, job)) == ([], True)
    assert job.state.reason == "n1 writes the newest snapshot to disk before it shuts down"
    assert running_jobs(sim.cluster) == [job], "a coordinator that shuts down too waits for the write"
    says["persisted"] = Persisted(1, 1, 4, path="/ckpt/step-000004")
    sim.passes(5.0)
    assert sim.on(job) == ["n2"]
    assert "the newest save is /ckpt/step-000004" in told(sim, job)


def test_a_restart_that_is_under_way_is_checked_too(sim):
    sim.nodes["n2"].stamps = {SAVE: ""}
    job = start(sim)
    sim.tell(job, "restart")
    shut_down(sim, job)
    assert (sim.on(job), job.state.state) == ([], JobState.RECOVERING)


@pytest.mark.parametrize(
    "spec", [{"restart": Restart(policy="never")}, {"restart": Restart(max_restarts=0)}, {"observe": True}]
)
def test_a_job_that_forbids_restarts_is_preempted(sim, spec):
    job = start(sim, **spec)
    shut_down(sim, job)
    assert (job.state.state, job.state.attempt) == (JobState.PREEMPTED, 1)


def test_a_job_that_turns_out_to_append_to_its_data_is_preempted(sim):
    job = sim.submit("toy")
    sim.nodes["n1"].says[job.id] = {"rows": b""}
    sim.passes(3.0)
    sim.nodes["n1"].more = {"leaving_in_s": 600.0}
    sim.passes(0.5)
    assert job.state.relocation is not None
    sim.nodes["n1"].says[job.id] = {"appended": ["/data/out.jsonl"]}
    sim.passes(5.0)
    assert (job.state.state, job.state.attempt) == (JobState.PREEMPTED, 1)


def test_a_kubernetes_job_is_preempted_for_its_next_pod_to_resume(sim):
    sim.nodes["n1"].more = {"labels": {WORKLOAD: "uid"}}
    sim.passes(1.0)
    job = start(sim, placement=Placement(labels={WORKLOAD: "uid"}))
    sim.nodes["n1"].more["leaving_in_s"] = 600.0
    sim.passes(3.0)
    assert job.state.state is JobState.PREEMPTED


@pytest.mark.parametrize("command", ["preempt", "stop"])
def test_a_job_that_was_asked_to_end_does_not_move(sim, command):
    job = start(sim)
    sim.tell(job, command)
    shut_down(sim, job)
    assert (job.state.has_ended, job.state.attempt) == (True, 1)


def test_it_continues_on_its_own_node_if_the_notice_is_withdrawn(sim):
    job = start(sim, save="")
    sim.nodes["n1"].more = {"leaving_in_s": 60.0}
    sim.passes(8.0)
    assert sim.on(job) == []
    sim.nodes["n1"].more = {}
    sim.passes(8.0)
    assert (sim.on(job), job.state.attempt) == (["n1"], 2)
