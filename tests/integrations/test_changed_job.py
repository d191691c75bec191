"""A command that is given again continues its preempted run only if the training is still the same."""

import shutil

import pytest
from tests.support.integrations.traces import PREEMPTED

SCRIPT = """
import json, os, signal, time
import lightning.pytorch as pl
import torch
from zrun.watch.rank.context import current_rank

with open("settings.json" if os.path.exists("settings.json") else ".cache/decay.txt") as file:
    decay = json.load(file)


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.steps = torch.nn.Linear(1, 1), iter(range(100))

    def training_step(self, batch):
        if (done := next(self.steps)) == 0:
            print("begins after", self.global_step, "with", self.trainer.optimizers[0].param_groups[0]["weight_decay"])
        if done == 3:
            os.kill(os.getpid(), signal.SIGTERM)
            while current_rank().stop_request() is None:
                time.sleep(0.01)
        time.sleep(0.05)
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), weight_decay=decay)


saving = pl.callbacks.ModelCheckpoint("out", every_n_train_steps=2)
trainer = pl.Trainer(max_steps=1000, callbacks=[saving], logger=False, enable_progress_bar=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(1000, 1)))
"""


@pytest.mark.long
def test_an_edit_starts_a_new_run_and_a_resume_must_allow_it(make_job):
    job = make_job("train.py")
    (job.folder / "train.py").write_text(SCRIPT)

    def run(decay, *options, status=PREEMPTED):
        (job.folder / "settings.json").write_text(str(decay))
        done = job.zrun("--nproc-per-node=1", *options, "train.py")
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    assert "begins after 0 with 0.5" in run(0.5)
    first = job.run_dir.name
    assert "begins after 0" not in (unchanged := run(0.5))
    assert ("resuming it" in unchanged, "edited" in unchanged, "no effect" in unchanged) == (True, False, False)

    shutil.rmtree(job.folder / "out")
    changed = run(0.25)
    assert "begins after 0 with 0.25" in changed
    assert f"settings.json was edited, {job.folder}/out was deleted; starting over (--resume={first} " in changed

    refused = run(0.25, f"--resume={first}", status=100)
    assert "begins after" not in refused
    assert "settings.json was edited since the previous attempt" in refused
    assert "other optimizer settings: weight_decay of group 0 was 0.5, not 0.25" in refused


@pytest.mark.long
def test_an_edit_that_only_the_optimizer_shows_starts_a_new_run_too(make_job):
    job = make_job("train.py")
    (job.folder / "train.py").write_text(SCRIPT)
    (job.folder / ".cache").mkdir()  # a file in a hidden folder is no settings file

    def run(decay, *options):
        (job.folder / ".cache/decay.txt").write_text(str(decay))
        done = job.zrun("--nproc-per-node=1", *options, "train.py", timeout=300)
        assert done.returncode == PREEMPTED, done.stderr
        return done.stdout + done.stderr

    run(0.5)
    first, changed = job.run_dir.name, run(0.25)
    assert f"weight_decay of group 0 was 0.5, not 0.25; starting over (--resume={first} " in changed
    assert ("begins after 0 with 0.25" in changed, "with 0.5" in changed) == (True, False)
    assert [word for word in ("Traceback", "ResumeRiskError", "FAILED") if word in changed] == []
    resumed = run(0.25, f"--resume={first}", "--allow-changed=optimizer")
    assert ("with 0.25" in resumed, "begins after 0" in resumed, "have no effect" in resumed) == (True, False, False)
