"""A job that is killed once ends with the weights that it gets without zrun, and zrun finds nothing to warn of."""

import pytest
from tests.gpu import checks
from tests.gpu.trials import TRAINER, Faulty, Turn, each

LARGE = "--width=1024 --layers=8"
"""With AdamW, the state has 1.1 GB, or 1.6 GB as a Llama. It takes more than one piece of pinned memory."""


def check_killed(logs, trial):
    checks.check_succeeded(logs)
    checks.check_cause(logs, signal="SIGKILL", rank=trial.ranks - 1)


@each(
    Faulty(name="session-compile-graphs", script="with_session.py --compile=reduce-overhead", turn=Turn.FIRST),
    Faulty(name="trainer-compile", script="with_trainer.py --compile=default", needs=TRAINER, turn=Turn.FIRST),
    Faulty(name="trainer-zero3", script="with_trainer.py --sharding=zero3", ranks=2, needs=(*TRAINER, "deepspeed"), turn=Turn.FIRST),
    Faulty(name="session-hsdp", script="with_session.py --sharding=hsdp", ranks=4),
    Faulty(name="trainer-fsdp2", script="with_trainer.py --sharding=fsdp2", ranks=2, needs=TRAINER),
    Faulty(name="session-zero2", script="with_deepspeed.py --sharding=zero2", ranks=2, needs=("deepspeed",)),
    Faulty(name="lightning-ddp-fp16", script="with_lightning.py --precision=fp16", ranks=2, needs=("lightning",)),
    Faulty(name="session-fsdp1", script="with_session.py --sharding=fsdp1", ranks=2),
    Faulty(name="session-zero1", script="with_session.py --sharding=zero1", ranks=2),
    Faulty(name="session-fused-fp16", script="with_session.py --precision=fp16"),
)  # fmt: skip
def test_a_resume_from_memory_is_exact(trial, logs, bare):
    check_killed(logs, trial)
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs)
    checks.check_no_complaints(logs)


@each(Faulty(name="trainer-qlora-8bit", script="with_trainer.py --qlora", needs=(*TRAINER, "peft", "bitsandbytes")))
def test_a_quantized_state_resumes_exactly(trial, logs, bare):
    check_killed(logs, trial)
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs, can_verify=False)  # zrun cannot read quantized moments
    checks.check_no_complaints(logs)


@each(
    Faulty(name="session-whole-graph", script="with_graph.py"),
    Faulty(name="session-data-writes", script="with_session.py --shrink"),
)
def test_weights_that_change_outside_the_optimizers_step_resume_exactly(trial, logs, bare):
    """zrun may discard a copy that has overlapped with such a step, and then takes blocking snapshots."""
    check_killed(logs, trial)
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs)
    checks.check_no_complaints(logs, checks.DISCARDED)


@each(
    Faulty(
        name="session-large",
        script=f"with_session.py {LARGE}",
        steps=52,
        fault_step=48,
        pause_s=0.5,
        settings=("checkpoint.memory_every=10 steps",),  # by default, the second snapshot may come a minute later
    )
)
def test_a_large_state_resumes_from_slots_that_were_prepared_in_the_background(trial, logs, bare):
    check_killed(logs, trial)
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs)
    checks.check_no_complaints(logs)
    assert logs.verdict["attempts"][1]["resumed_step"] >= 30, "the later snapshots were not taken"


@each(Faulty(name="plain-ddp", script="plain.py --save-every=10", ranks=2))
def test_a_plain_loop_resumes_exactly_from_its_own_checkpoint(trial, logs, bare):
    check_killed(logs, trial)
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs, tier=None)
    checks.check_no_complaints(logs)


@each(
    Faulty(name="trainer-inexact", script="with_trainer.py --inexact", needs=TRAINER, is_compared=False),
    Faulty(name="session-inexact", script="with_session.py --inexact", is_compared=False),
    Faulty(name="plain-inexact", script="plain.py --inexact --save-every=10", is_compared=False),
)
def test_kernels_that_are_not_deterministic_cause_no_false_risk(trial, logs):
    check_killed(logs, trial)
    checks.check_resumed(logs, tier=None if trial.script.startswith("plain") else "memory")
    checks.check_no_complaints(logs)


@each(
    Faulty(
        name="trainer-full-gpu",
        script=f"with_trainer.py {LARGE} --save-every=10",
        steps=18,
        pause_s=0.5,
        fills_gpu=True,
        needs=TRAINER,
        turn=Turn.ALONE,
    )
)
def test_a_job_that_fills_the_gpu_trains_saves_and_resumes(trial, logs, bare):
    """The reference has no ballast, so that it can run beside other jobs."""
    check_killed(logs, trial)
    checks.check_weights(logs, bare, trial.ranks)
    checks.check_resumed(logs, tier=None)  # Trainer's checkpoint may be newer than the snapshot
    checks.check_no_complaints(logs)

    saves = logs.records("save", attempt=1)
    assert saves, "the script has not saved"
    assert saves[0]["used_share"] == pytest.approx(0.95, abs=0.02), "the job does not fill the GPU as intended"
    # On a large GPU, the remaining 5 % would hide a second copy of the state.
    (finish,) = logs.records("finish")
    (ballast,) = logs.records("ballast", attempt=2)
    added_mib = (finish["peak_bytes"] - ballast["size"] - bare.records("finish")[0]["peak_bytes"]) >> 20
    assert added_mib <= 256, f"the resumed job's peak on the GPU is {added_mib} MiB higher than without zrun"
