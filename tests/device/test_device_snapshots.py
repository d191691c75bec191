"""Snapshots, checkpoint staging and reported metrics on an accelerator."""

import json
from functools import cache

import pytest
from tests.device.conftest import SCRIPTS, TRAIN

pytestmark = pytest.mark.system("g++")
OVERLAP = "checkpoint.memory_overlap=true"


@pytest.mark.parametrize(
    ("options", "nproc", "overlap"),
    [
        ("--strategy ddp --fused --scaler", 2, False),
        ("--strategy fsdp", 2, True),
        ("--strategy zero1", 2, False),
        pytest.param("--strategy hsdp", 4, True, marks=pytest.mark.long),
    ],
)
def test_a_killed_job_resumes_from_memory(device_job, torchrun_weights, options, nproc, overlap):
    run = f"{TRAIN} {options} --steps 20 --read-every 100"  # the host runs ahead of the device
    job = device_job(f"{run} --fault kill --at 15", nproc=nproc, every=10)
    assert job.run(*["--set", OVERLAP] * overlap) == 0, job.story()
    resumed = job.verdict["attempts"][1]["resumed_from"]
    assert resumed["tier"] == "memory", job.story()
    assert 10 <= resumed["step"] < 15
    assert job.weights() == torchrun_weights(run, nproc)
    assert job.verdict["resume_risks"] == []


@pytest.mark.long
def test_steps_behind_a_stuck_kernel_never_reach_a_snapshot(device_job, torchrun_weights):
    run = f"{TRAIN} --strategy fsdp --steps 20 --read-every 100"
    job = device_job(f"{run} --fault kernel --at 14", memory="4 steps", extra="watchdog: {patience: 2s}\n")
    assert job.run() == 0, job.story()
    assert job.verdict["attempts"][1]["resumed_from"] == {"tier": "memory", "step": 12}
    assert job.weights() == torchrun_weights(run, 2)


@pytest.fixture(scope="module")
def overlapped(run_on_device):
    return cache(lambda: json.loads(run_on_device(SCRIPTS / "overlap.py")))


def test_the_training_thread_runs_no_more_operators_for_a_snapshot_of_ten_times_the_tensors(overlapped):
    few, many = overlapped()["calls"]
    assert 0 < many <= few


def test_memory_that_the_script_frees_before_the_copy_is_not_read(overlapped):
    assert overlapped()["freed"] == ["the memory of weight was freed before the optimizer's step", False]


def test_an_overlapped_snapshot_is_exact_or_discarded_whenever_the_state_is_written(overlapped):
    outcomes = overlapped()["outcomes"]
    assert (set(outcomes["training"]), outcomes["first"], outcomes["lent"]) == ({"exact"}, ["discarded"], ["exact"])
    assert set(outcomes["closure"]) == {"exact"}
    assert {one for found in outcomes.values() for one in found} == {"exact", "discarded"}


@pytest.mark.disables_hooks  # snapshot-overlap, with the notice that is counted below
def test_a_script_that_writes_its_weights_early_gets_one_notice_and_still_resumes_exactly(device_job, torchrun_weights):
    run = f"{TRAIN} --steps 20 --read-every 100 --decay-from 5"
    job = device_job(f"{run} --link-seconds 0.03 --fault kill --at 16", nproc=1, every=100, memory="2 steps")
    assert job.run("--set", OVERLAP) == 0, job.story()
    assert job.verdict["attempts"][1]["resumed_from"] == {"tier": "memory", "step": 14}
    assert job.weights() == torchrun_weights(run, 1)
    notices = [line["msg"] for line in job.log_lines(1, 0) if "a snapshot was discarded" in line["msg"]]
    assert len(notices) == 1, job.story()


@pytest.fixture(scope="module")
def observed(run_on_device):
    return json.loads(run_on_device(SCRIPTS / "copies.py"))


def test_a_copy_includes_updates_queued_on_any_stream(observed):
    assert observed["staged_on_a_side_stream"] == [1, 1]
    assert observed["staged_after_leaving_a_side_stream"] == [1, 1]


def test_nothing_is_captured_after_a_communicator_was_aborted(observed):
    assert "a communicator was aborted" in observed["after_an_abort"]


def test_the_device_computes_the_same_checksums_as_the_host(observed):
    device, host = observed["device_and_host_checksums"]
    assert device == host


def test_watching_a_frameworks_loss_does_not_wait_for_the_device(observed):
    assert observed["framework_loss"] == [None, False]


def test_reporting_does_not_wait_for_the_device_and_keeps_each_steps_value(observed):
    assert observed["reported"] == [[], [[1, {"loss": 1, "lr": 0.5}], [2, {"loss": 2, "lr": 0.5}]]]
