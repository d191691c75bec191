"""What a real rank and its agent measure reaches the verdict's advice."""

import re
import textwrap

import pytest

TIMEOUT = """
    import datetime, time
    import torch.distributed as dist

    dist.init_process_group("gloo")
    group = dist.new_group(timeout=datetime.timedelta(seconds=5))
    while dist.get_rank() == 0:
        {work}
    dist.barrier(group)
"""
SAVE = """
    import torch
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    class Gathering(Trainer):
        def _save_checkpoint(self, model, trial):
            if self.state.global_step == 4:
                torch.empty(1 << 60, dtype=torch.uint8)
            super()._save_checkpoint(model, trial)

    arguments = TrainingArguments("out", max_steps=6, save_steps=2, use_cpu=True, report_to=[])
    Gathering(Model(8, 1), arguments, train_dataset=[{"x": x} for x in torch.randn(80, 8)]).train()
"""
LOCK = """
    import filelock
    with filelock.SoftFileLock("stale.lock"):
        pass
"""


def job_of(make_job, tmp_path, script, **options):
    (tmp_path / "script.py").write_text(textwrap.dedent(script))
    return make_job(str(tmp_path / "script.py"), **options)


@pytest.mark.parametrize(
    ("work", "said"), [("pass", "was still working"), ("time.sleep(1)", "kept the others waiting")]
)
def test_a_rank_that_works_past_the_scripts_timeout_is_told_from_an_idle_one(make_job, tmp_path, work, said):
    job = job_of(make_job, tmp_path, TIMEOUT.format(work=work))
    assert job.run("--set", "restart.max_restarts=0") == 100, job.story()
    assert f" FAILED: rank 0 {said}" in job.output()
    assert "timeout of 5 s (the timeout of init_process_group or new_group)" in job.verdict["hint"]


@pytest.mark.extended
def test_a_trainer_subclass_that_runs_out_of_memory_before_it_writes_is_saving(make_job, tmp_path):
    job = job_of(make_job, tmp_path, SAVE, nproc=1)
    assert job.run("--set", "restart.max_restarts=0") == 100, job.story()
    assert " FAILED: rank 0 ran out of memory in a save: " in job.output()
    assert "make the save need less" in job.verdict["hint"]


def test_a_start_that_waits_for_a_lock_is_named_and_not_ended(make_job, tmp_path):
    job = job_of(make_job, tmp_path, LOCK, nproc=1)
    (job.folder / "stale.lock").touch()
    job.start()
    job.until("the stall's line", lambda: re.search(r"rank 0 stalled at \S*script.py:3", job.output()), 120)
    job.until("the finding", lambda: "script.py:3, inside filelock." in str(job.status()["findings"]))
    (job.folder / "stale.lock").unlink()
    assert job.finish() == 0, job.story()
    assert len(job.verdict["attempts"]) == 1
    [stall] = job.verdict["incidents"]
    assert (stall["suspicion"], stall["open"], stall.get("unresolved", False)) == (True, False, False)
