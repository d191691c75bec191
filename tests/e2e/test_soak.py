"""A bad night in short: faults at random, one after the other, and an end that is bit for bit the undisturbed one.

ZRUN_SOAK_S=3600 makes it an hour, ZRUN_SOAK_SEED another night.
"""

import os
import random
from collections import Counter
from collections.abc import Callable

import pytest
from tests.e2e.chaos import Chaos, small_disk
from tests.e2e.conftest import SCRIPTS, Job

SOAK_S = float(os.environ.get("ZRUN_SOAK_S", "120"))
SEED = int(os.environ.get("ZRUN_SOAK_SEED", "2026"))
"""Read as the file is: a test itself finds none of our variables."""
PACE_S = 0.02
STEPS_A_SECOND = 12
"""Fewer than undisturbed: much of such a night is spent coming back."""
BEAR = (
    "max_restarts: 100000, max_without_progress: 100, budgets: {crash: unlimited, hang: unlimited, node: unlimited, "
    "oom: unlimited}"
)


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_a_long_run_with_many_faults_ends_like_an_undisturbed_one(
    make_job: Callable[..., Job], strategy: str, capsys: pytest.CaptureFixture[str]
) -> None:
    run = f"{SCRIPTS / 'keeps.py'} {strategy} {int(SOAK_S * STEPS_A_SECOND)}"
    quick = make_job(run, every=1000, env={"KEEPS_PAUSE": "0"})
    assert quick.run(timeout=60 + SOAK_S) == 0, quick.story()

    job = make_job(
        run,
        every=25,
        standby=True,
        restart=BEAR,
        env={"KEEPS_PAUSE": str(PACE_S)},
        extra="data: {quarantine_after: 0}\n",
        memory="20 steps" if strategy == "fsdp" else "auto",
    )
    with small_disk(job.folder / "small") as may_fill:
        where = job.folder / "small" / "checkpoints" if may_fill else job.folder / "checkpoints"
        job.change("checkpoint: {", f"checkpoint: {{dir: {where}, keep: {{last: 4}}, ")
        job.start()
        chaos = Chaos(job, where, random.Random(SEED), may_fill)
        whole = chaos.go_on(SOAK_S)
        assert job.finish(timeout=60 + SOAK_S) == 0, job.story()
    assert job.weights() == quick.weights()
    kinds = Counter(told.split(" ", 2)[0] if told.startswith("rank") else told for told, _ in chaos.said)
    longest = max((seconds for _, seconds in chaos.said), default=0.0)
    with capsys.disabled():
        print(
            f"\n{strategy}: {len(chaos.said)} faults in {SOAK_S:.0f} s, {len(job.verdict['attempts'])} attempts, "
            f"longest way back {longest:.1f} s: {dict(kinds)}"
        )
    assert whole or len(chaos.said) >= SOAK_S / 20, "the job was over before the night was"
