"""Extra saves of the real Trainer and Lightning, in this process. The reference is the same training without them."""

import json
from pathlib import Path

import pytest
import torch
from tests.support.restart.save_requests import begin
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.integrations.hf.save_adapter import TrainerSaves
from zrun.integrations.lightning.save_adapter import LightningSaves
from zrun.restart.saves.adapter_calls import save_extra

__all__ = ["begin", "install", "start"]
pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]  # the frameworks give many


class CrashError(Exception):
    pass


@pytest.fixture
def attempt(begin, install):
    def begin_attempt(number, framework, **settings):
        found = begin(number, **settings)
        features = [f"{framework}-resume", f"{framework}-steps"]
        install(found.rank, *features, *(["trainer-retention"] if framework == "trainer" else []))
        return found

    return begin_attempt


def names(folder):
    return sorted(path.name for path in Path(folder).iterdir())


def train(folder, *, extra=(), crash=None, resume=None, scores=None, **arguments):
    """Trainer saves after every fourth of 16 steps. `scores` has the evaluation's result for some steps."""
    import transformers

    class Net(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    class Trainer(transformers.Trainer):
        def evaluate(self, *_, **__):
            self.control.should_evaluate = False
            return {"eval_loss": scores.get(self.state.global_step, 9.0)}

    class Requests(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step in extra:
                assert save_extra(TrainerSaves(trainer), state.global_step, bool).problem == ""
            if state.global_step == crash:
                raise CrashError

    transformers.set_seed(0)
    arguments = {"max_steps": 16, "save_steps": 4, "use_cpu": True, "report_to": [], "disable_tqdm": True} | arguments
    rows = [{"x": x} for x in torch.randn(64, 2)]
    args = transformers.TrainingArguments(folder, **arguments)
    trainer = Trainer(Net(2, 2), args, train_dataset=rows, eval_dataset=rows, callbacks=[Requests()])
    trainer.train(resume)
    return trainer


def test_trainer_keeps_what_it_keeps_without_extra_saves_also_after_a_restart(attempt):
    train("plain", save_total_limit=3)
    attempt(1, "trainer")
    with pytest.raises(CrashError):
        train("out", extra=(9, 13, 14), crash=15, save_total_limit=3)
    assert names("out") == ["checkpoint-12", "checkpoint-14", "checkpoint-4", "checkpoint-8"]
    stored = torch.load("out/checkpoint-14/training_args.bin", weights_only=False)
    assert stored.output_dir == "out"
    second = attempt(2, "trainer")
    train("out", save_total_limit=3)
    assert names("out") == names("plain")
    assert second.of(RankEventKind.SESSION, "resumed_step") == [14]
    assert second.of(RankEventKind.WARNING, "message") == []


def test_trainers_starting_checkpoint_lasts_as_long_as_without_a_restart(attempt):
    for folder in ("plain", "out"):
        train(folder, max_steps=4)
    train("plain", resume="plain/checkpoint-4", save_total_limit=4)
    attempt(1, "trainer")
    with pytest.raises(CrashError):
        train("out", resume="out/checkpoint-4", extra=(5, 13), crash=14, save_total_limit=4)
    attempt(2, "trainer")
    train("out", resume="out/checkpoint-4", extra=(15,), save_total_limit=4)
    assert "checkpoint-4" in names("out")
    assert names("out") == names("plain")


@pytest.mark.long
def test_an_extra_save_does_not_become_trainers_best_checkpoint(attempt):
    best = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True, "save_total_limit": 2}
    best |= {"scores": {4: 2.0, 6: 1.0}}
    plain = train("plain", **best)
    attempt(1, "trainer")
    ours = train("out", extra=(6,), **best)
    assert names("out") == names("plain")
    assert torch.equal(ours.model.weight, plain.model.weight)
    state = json.loads(Path("out/checkpoint-16/trainer_state.json").read_text())
    assert state["best_model_checkpoint"] == "out/checkpoint-4"


def fit(folder, *, extra=(), crash=None, resume=None, steps=16, background=False, **saving):
    """Lightning saves after every fourth step. Returns the first step that it has trained, if any."""
    import lightning.pytorch as pl

    trained = []

    class Net(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 2)

        def on_train_batch_start(self, *_):
            trained.append(self.global_step + 1)
            if self.global_step in extra:
                assert save_extra(LightningSaves(self.trainer), self.global_step, bool).problem == ""
            if self.global_step == crash:
                raise CrashError

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    saver = pl.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=4, **saving)
    plugins = [pl.plugins.AsyncCheckpointIO()] if background else []
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = pl.Trainer(max_steps=steps, accelerator="cpu", callbacks=[saver], plugins=plugins, **quiet)
    trainer.fit(Net(), torch.utils.data.DataLoader(torch.randn(64, 2)), ckpt_path=resume)
    return next(iter(trained), None)


@pytest.mark.parametrize("background", [False, True])
def test_lightnings_last_checkpoint_stays_and_a_script_can_go_on_from_the_extra_one(attempt, background):
    attempt(1, "lightning")
    with pytest.raises(CrashError):
        fit("out", extra=(5, 6), crash=7, save_last=True, save_top_k=0, background=background)
    assert names("out") == ["last-zrun-step=6.ckpt", "last.ckpt"]
    assert torch.load("out/last.ckpt")["global_step"] == 4
    attempt(2, "lightning", resume="never")
    assert fit("out", resume="last", save_last=True, save_top_k=0) == 7


@pytest.mark.long
def test_a_script_that_names_its_last_checkpoint_still_resumes_from_the_extra_one(attempt):
    attempt(1, "lightning")
    with pytest.raises(CrashError):
        fit("out", extra=(6,), crash=7, save_last=True, save_top_k=0)
    attempt(2, "lightning")
    assert fit("out", resume="out/last.ckpt", save_last=True, save_top_k=0) == 7
    assert names("out") == ["last.ckpt"]


def test_lightnings_starting_checkpoint_is_spared_after_a_restart(attempt):
    for folder in ("plain", "out"):
        fit(folder, steps=4)
    fit("plain", resume="plain/step=4.ckpt")
    attempt(1, "lightning")
    with pytest.raises(CrashError):
        fit("out", resume="out/step=4.ckpt", extra=(6,), crash=7)
    attempt(2, "lightning")
    assert fit("out", resume="out/step=4.ckpt") == 7
    assert names("out") == names("plain") == ["step=16.ckpt", "step=4.ckpt"]


@pytest.mark.parametrize(("steps", "inexact"), [(16, False), (18, True)])
def test_the_checkpoint_of_a_finished_fit_is_inexact_only_if_it_leaves_steps(attempt, steps, inexact):
    def run(number):
        found = attempt(number, "lightning")
        return fit("out", steps=steps), found.of(RankEventKind.RESUME_RISK, "code")

    _, (first_step, risks) = map(run, (1, 2))  # zrun would take a loop for one over folds
    assert (first_step, "inexact-resume" in risks) == (17 if inexact else None, inexact)
