"""What only looks like a bug keeps its restarts, and the failures of a GPU count against their batch."""

from dataclasses import replace

import pytest
from tests.decisions.playbook import After, Playbook, ended, heard, raised, spec_of, started, submitted

from zrun.core.batches.batch_id import BatchId
from zrun.core.diagnosis.failure import FailureKind
from zrun.decisions.transitions import Stage
from zrun.spec.job import Data, Restart

ASSERTION = "CUDA error: device-side assert triggered"
FULL_GPU = (
    "CUDA out of memory. Tried to allocate 8.00 GiB. GPU 0 has a total capacity of 80.00 GiB of which 1.00 GiB is "
    "free. Of the allocated memory {} GiB is allocated by PyTorch, and 0 bytes is reserved by PyTorch but unallocated."
)
GROWN = {"gpu_steps": {"early_resting": 10 << 30, "early_peak": 20 << 30, "resting": 70 << 30, "peak": 78 << 30}}


def error(step, rank=1, *, sample=None, usual_size=None, **facts):
    """An error under Trainer, whose epochs have ten steps. By default, each step and rank has a sample of its own."""
    sample = sample or 2 * step + rank
    epoch, position = divmod(step - 1, 10)
    reported = {
        "batch": str(BatchId.of_content(str(sample))),
        "step_data": f"sample {sample}",
        "data": {"samples": f"sample {sample}", "indices": [sample], "usual_size": usual_size},
        "epoch": {"place": position + 1, "since": max(1, 10 * epoch - 9)},
    }
    return raised(rank, step=step, **reported | facts)


def alone(step, **facts):
    return [error(step, **facts)]


def both(step, **facts):
    return [error(step, rank, **facts) for rank in (0, 1)]


def in_save(step):
    return alone(step + 1, after_step=step, phase="save", batch=None, data=None, epoch={"place": step, "since": 1})


def full_gpu(step, allocated=78, ranks=(1,), **facts):
    facts |= {"exception": "torch.OutOfMemoryError", "message": FULL_GPU.format(allocated)}
    return [replace(error(step, rank, **facts), kind=FailureKind.OOM) for rank in ranks]


def abort(step, **facts):
    output = [f"  what():  watchdog thread terminated with exception: {ASSERTION}"]
    failure = error(step, exception=None, signal="SIGABRT", last_lines=output, **facts)
    return [replace(failure, kind=FailureKind.SIGNALED)]


def launch(**fields):
    play = Playbook(spec_of(**fields))
    return play.given(submitted(play.spec), heard("a"))


def after(*attempts, **fields):
    """Each list of failures ends one attempt, and the next one resumes just before that step."""
    play = launch(**fields)
    resumed = 0
    for number, failures in enumerate(attempts, 1):
        assert (play.job.has_ended, play.job.attempt) == (False, number)
        completed = failures[0].step - 1
        play.given(heard("a", "running", number, ranks=2))
        if completed > resumed:
            play.given(started(number, resumed))
        play.given(ended("a", number, *failures), heard("a", "failed", number, step=completed))
        play.given(heard("a", "idle", number, step=completed))
        while not play.job.has_ended and play.job.attempt == number:
            play.given(After(play.machine.deadline() - play.now))
        resumed = completed
    return play.job


LOST_PEER = error(1, 0, exception="RuntimeError", message="Connection closed by peer")
IN_STREAM = {"samples": "batch 5 of the stream", "indices": [], "usual_size": None}
GOES_ON = {
    "all ranks, once each": ([both(5), both(8)], []),
    "an outage on all ranks": ([both(1, outage="storage")], []),
    "a peer's secondary error": ([[error(1), LOST_PEER]] * 2, [1]),
    "ranks that share their data": ([both(5, sample=7)] * 2, [5]),
    "a bad sample without shuffling": ([alone(5, sample=7)] * 2 + [alone(15, sample=7)] * 2, [5, 15]),
    "a bad sample in a stream": ([alone(5, data=IN_STREAM)] * 2 + [alone(15, data=IN_STREAM)] * 2, [5, 15]),
    "an epoch is spared": ([alone(5), alone(25), alone(35)], []),
    "the place has varied": ([alone(3), alone(15), alone(25)], []),
    "a device error in each epoch": ([alone(5, message=ASSERTION), alone(15, message=ASSERTION)], []),
    "a full GPU in each epoch": ([full_gpu(5), full_gpu(15)], []),
    "a full GPU twice": ([full_gpu(5)] * 2, [5]),
    "all GPUs full twice": ([full_gpu(5, ranks=(0, 1))] * 2, [5]),
    "two aborts": ([abort(7), abort(7, device_step=6)], [7]),
    "an exception and an abort": ([alone(7, message=ASSERTION, device_step=6), abort(7, device_step=6)], [7]),
}
FAILS = {
    "step 1": ([both(1)], "ranks 0-1 had the same error on different data"),
    "step 1, and one rank reports each time": ([alone(1), alone(1, rank=0)], "probably a bug"),
    "one rank is ended before it reports": ([both(5), alone(5)], "on different data"),
    "an epoch's end": ([both(11, after_step=10, data=None)] * 2, "the same error outside a step"),
    "zrun's saves fail": (
        [alone(14, after_step=14, exception="zrun.core.errors.CheckpointError")] * 2,
        "deterministic",
    ),
    "two saves of one epoch": ([in_save(10), in_save(20)], "10 steps later, so each restart only postpones it"),
    "the short batch": ([both(10, usual_size=8), both(10)], "short last batch"),
    "one place of two epochs": ([alone(5), alone(15)], "at the same place in its epoch"),
    "the next batch fills the GPU too": ([full_gpu(5)] * 2 + [full_gpu(6, where="model.py:3")], "not just one batch"),
    "no batch has fitted": ([full_gpu(1, ranks=(0, 1))] * 2, "first step ran out of memory"),
    "memory has grown": ([full_gpu(9, measurements=GROWN), full_gpu(9)], "deterministic"),
    "another process fills the GPU": ([full_gpu(5, allocated=20)] * 2, "deterministic"),
}


@pytest.mark.parametrize(("attempts", "steps"), GOES_ON.values(), ids=GOES_ON)
def test_the_job_goes_on(attempts, steps):
    job = after(*attempts)
    assert (job.has_ended, job.quarantined) == (False, [f"s{step:06d}" for step in steps]), job.reason


@pytest.mark.parametrize(("attempts", "reason"), FAILS.values(), ids=FAILS)
def test_the_job_fails_and_no_data_is_blamed(attempts, reason):
    job = after(*attempts)
    assert (job.state, job.quarantined) == ("FAILED", [])
    assert reason in job.reason


def test_a_user_who_has_asked_for_restarts_gets_a_retry_but_no_skip():
    job = after(
        both(1), both(1), restart=Restart(policy="on-failure"), data=Data(quarantine_after=1, max_quarantined=10)
    )
    assert (job.state, job.quarantined) == ("FAILED", [])


def test_a_skip_in_vain_leaves_no_incident_called_bad_data():
    job = after(alone(5), alone(5), alone(6))
    assert [incident.fault for incident in job.incidents] == ["crash"] * 3
    assert job.incidents[-1].first_incident == 2


def test_a_slower_rank_gets_time_to_raise_in_the_first_step():
    play = launch().given(heard("a", "running", 1, ranks=2), ended("a", 1, error(1)), heard("a", "failed", 1), After(2))
    assert play.job.stage is Stage.SETTLING

    play.given(ended("a", 1, *both(1)), heard("a", "idle", 1))
    assert play.job.state == "FAILED"
