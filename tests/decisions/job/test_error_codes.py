"""Failures are decided by their codes: checkpoint errors, device errors and crash loops."""

import pytest
from tests.decisions.playbook import After, asks, fails, goes_on, heard, raised, running, verified
from tests.support.agent.node_machine import Play, heartbeat, order
from tests.support.repository import ROOT

from zrun.agent.decisions import actions as machine_actions
from zrun.agent.decisions import events
from zrun.agent.decisions.attempt.rank_failure import failure_of
from zrun.agent.decisions.node import MAX_SHIM_DEATHS
from zrun.agent.decisions.rank import WorkerRecord
from zrun.cli.output.verdict import format_verdict
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.errors import CheckpointError, ZrunError
from zrun.decisions.events import RankEnded
from zrun.decisions.root_cause.choice import find_root_cause
from zrun.decisions.root_cause.hardware import attribute_to_hardware
from zrun.decisions.views.cache import attempt_summary
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.incidents import no_wall_clock
from zrun.decisions.views.status import verdict_view
from zrun.migrations.events import upgrade_event
from zrun.watch.errors.report import describe

ASSERT = "CUDA error: device-side assert triggered\nCUDA kernel errors might be asynchronously reported"
ECC = "CUDA error: uncorrectable ECC error encountered"
PEER = "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"
REMOTE = "NCCL error: remote process exited or there was a network error\nncclRemoteError"
SYSTEM = "NCCL error in: NCCLUtils.cpp:94, unhandled system error\nncclSystemError\nLast error:\n"


def reported(error, step=None, batch=None, device_step=None):
    """The failure that the agent makes of a rank's exception."""
    place = {"at": 1.0, "phase": "step", "step": step, "batch": f"batch-{batch or step}", "device_step": device_step}
    return failure_of(WorkerRecord(1, error_report=describe(error) | place), "a", job_failing=True, why="")


def thrown(message):
    return raised(1, "torch.distributed.DistBackendError", message=message)


def aborted(message):
    output = f"terminate called\n  what():  watchdog thread terminated with exception: {message}".splitlines()
    output += [f"frame #{n}: <unknown function> (libtorch_cuda.so)" for n in range(14)]
    return Failure(1, "a", FailureKind.SIGNALED, 1.0, signal="SIGABRT", message="killed", last_lines=output)


def after(*failures):
    """The job after one attempt per failure."""
    play = running()
    for attempt, failure in enumerate(failures, 1):
        fails(goes_on(play, attempt), attempt, failure, step=(failure.step or 1) - 1).given(After(60))
    return play.done()


def test_every_code_is_documented():
    text = (ROOT / "docs" / "reference" / "error-codes.md").read_text()
    assert [code for code in ErrorCode if f"`{code}`" not in text] == []


def refusal(code):
    error = ZrunError("the script did not resume")
    error.code = code
    return reported(error)


def test_the_values_of_a_resume_option_are_tried_for_free_until_none_is_left():
    refusals = [refusal(ErrorCode.OPTION_REFUSED)] * 6
    assert after(*refusals).attempt == 7
    job = after(*refusals, refusal(ErrorCode.OPTION_EXHAUSTED))
    assert (job.state, job.attempt) == ("FAILED", 7)
    assert "--restart-args" in job.incidents[-1].hint


def test_a_verdict_leads_with_the_fault_before_the_tries_of_a_resume_option():
    tries = map(refusal, [ErrorCode.OPTION_REFUSED, ErrorCode.OPTION_EXHAUSTED])
    job = after(reported(ValueError("a truncated image"), step=25), *tries)
    title = format_verdict(decode_status(verdict_view(job)), "/runs/one")[0]
    assert "FAILED: rank 1 raised ValueError: a truncated image" in title
    assert job.reason.startswith(job.incidents[0].headline)
    assert job.reason.endswith("in attempt 2, the script did not resume")


def test_a_refused_class_is_not_retried_and_gets_its_own_advice():
    job = after(refusal(ErrorCode.CLASS_REFUSED))
    assert (job.state, job.attempt) == ("FAILED", 1)
    assert "add_safe_globals" in job.incidents[-1].hint


def test_a_refused_resume_of_a_loop_is_no_crash_and_no_restart():
    reason = "zrun does not resume the loop: main.noise differs"
    job = after(reported(CheckpointError(reason, code=ErrorCode.LOOP_REFUSED), step=25))
    assert (job.attempt, job.restarts, job.spent.restarts, job.spent.without_progress) == (2, 0, 0, 0)
    assert job.spent.batch_strikes == {}
    assert job.attempts[1].cause == "incident 1: refusal"
    assert job.incidents[0].headline == reason
    assert attempt_summary(job, job.attempts[0], None, no_wall_clock)["outcome"] == "refused"


def test_only_refusals_in_a_row_fail_the_job():
    refused = refusal(ErrorCode.LOOP_REFUSED)
    assert after(refused, refused, raised(1, "ValueError"), refused).attempt == 5
    job = after(refused, refused, refused)
    assert (job.state, job.attempt) == ("FAILED", 3)
    assert "--capture-loop" in job.incidents[-1].hint


def test_a_retried_set_up_is_free_and_does_not_count_as_a_refusal_of_the_loop():
    retried = refusal(ErrorCode.SET_UP_RETRIED)
    job = after(retried, refusal(ErrorCode.LOOP_REFUSED), retried, retried)
    assert (job.attempt, job.restarts, job.spent.restarts) == (5, 0, 0)
    assert job.attempts[1].cause == "incident 1: refusal"
    assert after(*[retried] * 8).state == "FAILED"


def test_a_stale_read_is_free():
    job = after(refusal(ErrorCode.STALE_READ))
    assert (job.attempt, job.restarts, job.spent.restarts) == (2, 0, 0)
    assert job.attempts[1].cause == "incident 1: refusal"


def test_the_code_decides_and_the_wording_does_not():
    assert after(reported(CheckpointError("cannot read /data/another run"))).attempt == 2
    job = after(reported(CheckpointError("?", code=ErrorCode.CHECKPOINT_MISMATCH, changed_keys=["seed"])))
    assert (job.state, job.incidents[0].hint) == ("FAILED", f"zrun resume --allow-changed seed {job.job}")
    assert find_root_cause([reported(CheckpointError("?", code=ErrorCode.DISK_FULL))]).fault == "disk"


def test_a_journal_without_error_codes_is_still_understood():
    failure = reported(CheckpointError("/c holds checkpoints of another run")).to_dict()
    del failure["code"]
    play = running().given(
        upgrade_event(RankEnded("a", 1, [failure]), None), heard("a", "failed", 1), heard("a", "idle", 1)
    )
    assert play.done().state == "FAILED"


@pytest.mark.parametrize("ending", [thrown, aborted])
@pytest.mark.parametrize(
    ("message", "code", "fault"),
    [
        (ECC, "device-hardware", "hardware"),
        ("CUDA error: an illegal memory access was encountered", "device-error", "crash"),
        (SYSTEM + "Call to ibv_reg_mr failed with error Cannot allocate memory", "locked-memory", "crash"),
        (SYSTEM + "Call to ibv_modify_qp failed with error No such device", "network-adapter", "crash"),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", "device-oom", "oom"),
        ("CUDA out of memory. Tried to allocate 2.00 GiB.", "device-oom", "oom"),
        (SYSTEM + "Failed to CUDA host alloc 2097152 bytes", "pinned-memory", "oom"),
    ],
)
def test_a_device_error_is_the_root_cause_and_is_shown(ending, message, code, fault):
    verdict = find_root_cause([raised(0, "RuntimeError", at=0.5, message=REMOTE), ending(message)])
    verdict = attribute_to_hardware(verdict, [], {})
    assert (verdict.rank, verdict.failure.code, verdict.fault) == (1, code, fault)
    assert message.splitlines()[-1] in verdict.headline


@pytest.mark.parametrize("ending", [thrown, aborted])
@pytest.mark.parametrize("message", [PEER, REMOTE, SYSTEM + "socketProgress: Connection closed by remote peer n1"])
def test_an_earlier_secondary_failure_is_not_the_root_cause(ending, message):
    assert find_root_cause([ending(message), raised(0, "RuntimeError", at=2.0, message=ECC)]).rank == 0


def test_the_heartbeat_bounds_the_steps_of_a_rank_that_nccl_has_aborted():
    worker = WorkerRecord(1, ended_at=1.0, signal="SIGABRT", last_lines=aborted(ASSERT).last_lines)
    worker.heartbeat = heartbeat(1, step=20, device_step=17)
    assert failure_of(worker, "a", job_failing=True, why="").device_error_steps == (18, 20)


def test_a_late_device_error_names_a_range_and_the_next_attempt_locates_the_batch():
    late, located = reported(RuntimeError(ASSERT), 20, device_step=10), reported(RuntimeError(ASSERT), 15, None, 14)
    assert (late.batch, late.device_error_steps) == (None, (11, 20))
    job = after(late)
    assert (job.quarantined, job.nodes["a"].order.run.sync_steps) == ([], (11, 20))
    assert after(late, located).quarantined == ["batch-15"]
    job = after(late, located, reported(RuntimeError(ASSERT), 15, batch=16, device_step=14))
    assert (job.state, job.quarantined, job.quarantine_lifted) == ("FAILED", [], ["batch-15"])


@pytest.mark.parametrize(("message", "device_step"), [(ASSERT, None), (ASSERT, 10), (ECC, 19), (PEER, 19)])
def test_no_batch_is_skipped_without_evidence(message, device_step):
    failure = reported(RuntimeError(message), 20, device_step=device_step)
    job = after(failure, failure)
    assert (job.state, job.quarantined) == ("STARTING" if message == ECC else "FAILED", [])


def test_an_agent_crash_loop_backs_off_and_ends_until_the_job_is_resumed():
    play = running()
    for life in range(5):
        play.given(heard("a", boot=f"life-{life}"), After(10))
    job = play.job
    waits = [round(b.ordered_at - a.ended_at) for a, b in zip(job.attempts, job.attempts[1:], strict=False)]
    assert (job.state, waits) == ("FAILED", [0, 1, 2, 4])
    assert play.given(asks("resume"), heard("a", boot="again")).done().attempt == 7


def test_agent_crashes_with_progress_between_them_are_no_loop():
    play = running()
    for attempt in range(1, 10):
        play.given(verified(attempt, attempt), heard("a", boot=f"life-{attempt}"))
    assert play.done().attempt == 10


def test_a_shim_that_never_starts_is_not_respawned_forever():
    play = Play()
    actions = play.say(order(1), *[events.ShimLost(1.0, ("ImportError: broken",))] * MAX_SHIM_DEATHS)
    assert sum(isinstance(action, machine_actions.EnsureShim) for action in actions) == MAX_SHIM_DEATHS
    (failure,) = play.machine.state.failures()
    assert (play.doing, failure.code, failure.last_lines) == ("idle", "keeper-died", ["ImportError: broken"])
