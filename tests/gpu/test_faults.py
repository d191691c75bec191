"""The manual's table of hangs holds on default settings, and other faults get their true cause."""

from tests.gpu import checks
from tests.gpu.trials import TRAINER, Faulty, LongHang, Preempted, Turn, each

from zrun.core.errors import Exit

NAMED_S = 60
ENDED_S = 190
"""The manual's three minutes, and time to print the report on a busy machine."""


def check_recovered(logs, bare, trial, *expected):
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs)
    checks.check_no_complaints(logs, *expected)


@each(
    Faulty(name="hang-kernel-ddp", script="with_session.py", ranks=2, fault="eval-kernel", turn=Turn.FIRST),
    Faulty(name="hang-kernel-one-rank", script="with_trainer.py", fault="kernel", needs=TRAINER, turn=Turn.FIRST),
)
def test_a_stuck_kernel_is_ended_within_three_minutes(trial, logs, bare):
    checks.check_succeeded(logs)
    checks.check_within(logs, named_s=NAMED_S, ended_s=ENDED_S)
    checks.check_cause(logs, kind="device-stuck", rank=trial.ranks - 1)
    check_recovered(logs, bare, trial)


@each(Faulty(name="hang-loader", script="with_trainer.py", fault="loader", needs=TRAINER, turn=Turn.FIRST, is_compared=False))  # fmt: skip
def test_a_deadlocked_loader_worker_is_ended_within_three_minutes(trial, logs):
    checks.check_succeeded(logs)
    checks.check_within(logs, named_s=NAMED_S, ended_s=ENDED_S)
    incident = checks.check_cause(logs, kind="all-in-loader", step=max(checks.steps_of(logs, 1)) + 1)
    assert "loader worker is deadlocked at witness.py" in incident["description"]
    checks.check_resumed(logs)
    checks.check_no_complaints(logs)


@each(Faulty(name="hang-cycle", script="with_session.py", ranks=2, fault="cycle", turn=Turn.FIRST))
def test_a_cycle_is_ended_within_a_minute(trial, logs, bare):
    checks.check_succeeded(logs)
    checks.check_within(logs, named_s=NAMED_S, ended_s=NAMED_S)
    checks.check_cause(logs, kind="deadlock")
    check_recovered(logs, bare, trial)


@each(
    LongHang(name="hang-save", script="plain.py --save-every=8", ranks=2, fault="save"),
    LongHang(name="hang-huge-timeout", script="plain.py --save-every=8", ranks=2, fault="idle"),
)
def test_an_idle_rank_is_named_and_gets_about_ten_minutes(trial, logs):
    checks.check_played(logs)
    checks.check_within(logs, named_s=NAMED_S)
    (stall,) = logs.noted("stall")
    assert (stall["ranks"], stall["activity"]) == ([1], "idle"), f"zrun reports: {stall['text']}"
    assert stall["where"].startswith(("plain.py:", "witness.py:")), f"zrun names {stall['where']}"
    assert stall["ends_at"] is not None, f"zrun will not end it: {stall['why_not_ended']}"
    assert 9 * 60 <= checks.announced_s(stall) <= 12 * 60


@each(LongHang(name="hang-download", script="plain.py", fault="download"))
def test_a_stall_before_the_first_step_is_named_and_never_ended(trial, logs):
    checks.check_played(logs)
    checks.check_within(logs, named_s=NAMED_S)
    (stall,) = logs.noted("stall")
    assert stall["where"].startswith("plain.py:"), f"zrun names {stall['where']}"
    assert stall["ends_at"] is None, f"zrun will end it: {stall['text']}"


@each(Faulty(name="fault-frozen-rank", script="with_session.py --sharding=fsdp2", ranks=2, fault="freeze"))
def test_a_frozen_rank_is_named(trial, logs, bare):
    checks.check_succeeded(logs)
    checks.check_within(logs, named_s=NAMED_S, ended_s=NAMED_S)
    checks.check_cause(logs, kind="stopped", rank=1)
    check_recovered(logs, bare, trial)


@each(Faulty(name="fault-device-assert", script="with_session.py", ranks=2, fault="assert"))
def test_a_device_side_assert_is_named(trial, logs, bare):
    checks.check_succeeded(logs)
    incident = checks.check_cause(logs, code="device-error", rank=1)
    first, last = incident["step_range"] or (incident["step"], incident["step"])
    assert first <= trial.fault_step <= last, f"zrun names the steps {first} to {last}"
    check_recovered(logs, bare, trial)


@each(Faulty(name="fault-bad-token", script="with_trainer.py", fault="token", needs=TRAINER, is_compared=False))
def test_a_bad_token_fails_the_job_and_its_batch_is_named(trial, logs):
    checks.check_played(logs)
    assert logs.noted("exit_status") == [Exit.FAILED]
    incidents = logs.incidents
    causes = [(incident["code"], incident["headline"]) for incident in incidents]
    assert {code for code, _ in causes} == {"device-error"}, f"zrun reports {causes}"
    assert 2 <= len(incidents) <= 3, f"zrun reports {causes}"
    assert incidents[-1]["step"] == trial.fault_step, f"zrun reports {causes}"
    assert incidents[-1]["batch"], "zrun names no batch"
    assert "data.max_quarantined" in logs.verdict["hint"], f"zrun advises: {logs.verdict['hint']}"


@each(Faulty(name="fault-out-of-memory", script="with_lightning.py", fault="memory", needs=("lightning",)))
def test_a_lack_of_memory_is_named(trial, logs, bare):
    checks.check_succeeded(logs)
    incident = checks.check_cause(logs, code="device-oom", rank=0, step=trial.fault_step)
    assert incident["description"].startswith("rank 0 ran out of GPU memory")
    check_recovered(logs, bare, trial)


@each(Preempted(name="fault-preemption", script="with_trainer.py", ranks=2, steps=36, fault_step=8, pause_s=0.4, needs=TRAINER))  # fmt: skip
def test_a_preempted_job_saves_and_repeats_no_step(trial, logs, bare):
    checks.check_succeeded(logs)
    (verdict,) = logs.noted("preempted")
    assert verdict["state"] == "PREEMPTED", f"after SIGTERM, the job was {verdict['state']}: {verdict['reason']}"
    assert f"stopped after step {max(checks.steps_of(logs, 1))} and saved it" in verdict["reason"]
    assert checks.repeated_steps(logs) == 0
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs, tier=None)
    checks.check_no_complaints(logs)
