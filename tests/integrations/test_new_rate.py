"""Trainer and Lightning resume or branch with another learning rate, below a scheduler, and through a kill."""

import pytest
from tests.support.integrations.traces import PREEMPTED

COMMON = """
import os, signal, sys, time
import torch
from zrun.watch.rank.context import current_rank

RATE, START = float(sys.argv[1]), (sys.argv[2:] or [None])[0]
decay = lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (step + 1))

def note(done, optimizer):
    rank = current_rank()
    with open(f".rates-{rank.rank}", "a") as file:
        print(round(optimizer.param_groups[0]["lr"] * (done + 1), 6), file=file)
    if RATE == 0.5 and done == 4 and not START:
        if rank.rank == 0:
            os.kill(os.getpid(), signal.SIGTERM)
        while rank.stop_request() is None:
            time.sleep(0.01)
    if done == 13 and rank.rank == 0 and not os.path.exists(".killed"):
        open(".killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
"""
TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Note(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
        note(state.global_step, optimizer)

class Decaying(Trainer):
    def create_scheduler(self, num_training_steps, optimizer=None):
        self.lr_scheduler = decay(self.optimizer)

arguments = TrainingArguments(
    "branch" if START else "out", max_steps=16, save_steps=4, learning_rate=RATE, use_cpu=True, report_to=[]
)
Decaying(Model(8, 1), arguments, train_dataset=[{"x": torch.ones(8)}] * 64, callbacks=[Note()]).train(START)
"""
LIGHTNING = """
import lightning.pytorch as pl

class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        note(self.global_step, self.trainer.optimizers[0])
        return self.layer(batch).square().sum()

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=RATE)
        return [optimizer], [{"scheduler": decay(optimizer), "interval": "step"}]

saving = pl.callbacks.ModelCheckpoint("branch" if START else "out", "checkpoint-{step}", every_n_train_steps=4,
                                      save_top_k=-1, auto_insert_metric_name=False)
trainer = pl.Trainer(max_steps=16, callbacks=[saving], logger=False, enable_progress_bar=False,
                     devices=int(os.environ["WORLD_SIZE"]))
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(64, 1)), ckpt_path=START)
"""
ALLOW = "--allow-changed=optimizer"
pytestmark = [pytest.mark.long, pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["trainer", "lightning"])]


@pytest.fixture
def launch(make_job, script):
    """`launch(status, ranks, *words)` returns the console, and the base rates with which any rank has trained."""
    job = make_job("train.py")
    (job.folder / "train.py").write_text(COMMON + script)

    def launch(status, ranks, *words):
        done = job.zrun(f"--nproc-per-node={ranks}", "--name=train", *words, timeout=300)
        assert done.returncode == status, done.stderr
        rates = set()
        for file in job.folder.glob(".rates-*"):
            rates |= set(map(float, file.read_text().split()))
            file.unlink()
        print(done.stderr)
        return done.stdout + done.stderr, rates

    return launch


@pytest.mark.parametrize(
    ("ranks", "options"),
    [(1, []), (2, ["--set=disable_hooks=trainer-engine,lightning-engine"])],
    ids=["zrun's state", "own checkpoint"],
)
def test_a_resume_is_refused_until_the_new_rate_is_allowed(launch, ranks, options):
    assert launch(PREEMPTED, ranks, *options, "train.py", "0.5")[1] == {0.5}
    console, rates = launch(100, ranks, *options, "train.py", "0.125")
    assert "lr of group 0 was 0.5, not 0.125" in console
    assert "--allow-changed optimizer" in console
    assert rates <= ({0.5} if ranks > 1 else set())  # another rank may begin its step, and then waits for rank 0

    console, rates = launch(0, ranks, *options, "--resume", ALLOW, "train.py", "0.125")
    assert rates == {0.125}
    assert console.count("continues with new settings") == 1
    assert ("no effect" in console, "learning-rate-differs" in console) == (False, False)


def test_a_branch_from_another_jobs_checkpoint_takes_the_new_rate(launch, script):
    launch(PREEMPTED, 1, "train.py", "0.5")
    start = "out/checkpoint-4" if script is TRAINER else "out/checkpoint-4.ckpt"
    console, rates = launch(0, 1, "--fresh", ALLOW, "train.py", "0.125", start)
    assert rates == {0.125}
    assert "no effect" not in console
