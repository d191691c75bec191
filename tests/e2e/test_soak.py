"""A job survives a long series of random faults and ends with the weights of an undisturbed run.

ZRUN_SOAK_S sets the duration, such as 3600, and ZRUN_SOAK_SEED the series.
"""

import os
import random
from collections import Counter

import pytest
from tests.e2e.chaos import Chaos, small_disk
from tests.e2e.conftest import SCRIPTS

# Read at import, because tests run without zrun's variables.
SOAK_S = float(os.environ.get("ZRUN_SOAK_S", "120"))
SEED = int(os.environ.get("ZRUN_SOAK_SEED", "2026"))
PAUSE_S = 0.1
FINAL_STEPS = 100
"""Steps after the last fault. Every rank learns the last step long before it gets there."""
UNLIMITED_RESTARTS = (
    "max_restarts: 100000, max_without_progress: 100, budgets: {crash: unlimited, hang: unlimited, node: unlimited, "
    "oom: unlimited}"
)


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_a_long_run_with_many_faults_ends_like_an_undisturbed_one(make_job, strategy, capsys, tmp_path):
    run = f"{SCRIPTS / 'keeps.py'} {strategy} {int(2 * SOAK_S / PAUSE_S) + FINAL_STEPS}"
    last_step = tmp_path / "last-step"
    env = {"KEEPS_LAST_STEP_FILE": str(last_step)}
    job = make_job(
        run,
        every=25,
        standby=True,
        restart=UNLIMITED_RESTARTS,
        env=env | {"KEEPS_PAUSE": str(PAUSE_S)},
        extra="data: {quarantine_after: 0}\n",
        memory="20 steps" if strategy == "fsdp" else "auto",
    )
    with small_disk(job.folder / "small") as may_fill:
        where = job.folder / "small" / "checkpoints" if may_fill else job.folder / "checkpoints"
        job.change("checkpoint: {", f"checkpoint: {{dir: {where}, keep: {{last: 4}}, ")
        job.start()
        chaos = Chaos(job, where, random.Random(SEED), may_fill)
        step = chaos.run(SOAK_S)
        assert step is not None, job.story()
        (tmp_path / "new").write_text(str(step + FINAL_STEPS))
        (tmp_path / "new").replace(last_step)
        assert job.finish(timeout=300) == 0, job.story()
    kinds = Counter(
        fault.split(" ", 2)[0] if fault.startswith(("rank", "step")) else fault for fault, _ in chaos.reported
    )
    longest = max(seconds for _, seconds in chaos.reported)
    with capsys.disabled():
        print(
            f"\n{strategy}: {len(chaos.reported)} faults in {SOAK_S:.0f} s, {len(job.verdict['attempts'])} attempts, "
            f"{step + FINAL_STEPS} steps, longest recovery {longest:.1f} s: {dict(kinds)}"
        )
    reference = make_job(run, every=1000, env=env | {"KEEPS_PAUSE": "0"})
    assert reference.run(timeout=60 + SOAK_S) == 0, reference.story()
    assert job.weights() == reference.weights()
