"""An optimizer's own copies of the weights. The reference is the same training without a resume."""

from types import SimpleNamespace

import pytest
import torch
from tests.support.state import weight_copies as kinds
from torch import nn

from zrun.formats.checkpoint import manifest as manifests
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.components.weight_copies import WeightCopies, following_load

IN_ATTRIBUTES = [
    kinds.Masters,
    kinds.ById,
    kinds.Flat,
    kinds.Records,
    kinds.Replaced,
    kinds.Wrapper,
    kinds.WithoutState,
]


class Training:
    """Its biases begin at zero, and two of its layers with the same weights."""

    def __init__(self, kind, *, dtype=torch.bfloat16, is_zero=False):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 1)).to(dtype)
        with torch.no_grad():
            self.model[1].weight.copy_(self.model[0].weight)
            for name, weight in self.model.named_parameters():
                if is_zero or name.endswith("bias"):
                    weight.zero_()
        self.batch = torch.randn(8, 4, dtype=dtype)
        self.optimizer = kind(list(self.model.parameters()))
        self.state = TrainState(self.model, self.optimizer)

    def train(self, steps):
        for _ in range(steps):
            (self.model(self.batch) - self.batch[:, :1] - 1).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def weights(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).float()


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """Save one training and load it into another. Return the warnings. An `old` save is one of zrun 0.8.0."""

    def run(saved, loaded, *, old=False, allowed=()):
        warnings = []
        options = {"job": "j", "name": "n", "rank": 0, "world_size": 1, "seed": 0, "warn": warnings.append}
        first = Checkpointer(tmp_path, attempt=1, **options)
        first.claim(0)
        with monkeypatch.context() as patch:
            if old:
                patch.setattr(WeightCopies, "save", lambda *_: None)
            first.save(saved.state, Progress(step=1), {})
        second = Checkpointer(tmp_path, attempt=2, allow_changed=allowed, **options)
        restored = second.restore(loaded.state, "auto", {})
        run.names = list(manifests.read_outline(restored.path, rank=0).tensors)
        return warnings

    return run


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=str)
@pytest.mark.parametrize("kind", [*IN_ATTRIBUTES, kinds.Slow, kinds.Averaging, kinds.SavesThem, kinds.SharesState])
def test_the_training_continues_exactly(resume, kind, dtype):
    first, second = Training(kind, dtype=dtype).train(7), Training(kind, dtype=dtype)
    assert resume(first, second) == []
    assert torch.equal(second.train(9).weights(), first.train(9).weights())


@pytest.mark.parametrize("kind", [kinds.WithoutState, kinds.Relinks])
def test_a_scheduler_still_reaches_the_inner_optimizer(resume, kind):
    first, second = Training(kind).train(7), Training(kind)
    assert resume(first, second) == []
    for training in (first, second):
        training.optimizer.param_groups[0]["lr"] = 0.001
    assert second.optimizer.inner.param_groups[0]["lr"] == 0.001
    assert torch.equal(second.train(9).weights(), first.train(9).weights())


def test_copies_that_begin_as_zeros_are_recognized_later(resume):
    first, second = Training(kinds.Masters, is_zero=True).train(7), Training(kinds.Masters, is_zero=True)
    assert resume(first, second) == []
    assert torch.equal(second.optimizer.masters[-1], first.optimizer.masters[-1])
    assert first.optimizer.masters[-1].any()


@pytest.mark.parametrize("kind", IN_ATTRIBUTES)
def test_a_checkpoint_without_them_has_them_filled_from_the_weights(resume, kind):
    first, second = Training(kind, dtype=torch.float32).train(7), Training(kind, dtype=torch.float32)
    (warning,) = resume(first, second, old=True)
    assert "filled them from the restored weights" in warning
    assert torch.equal(second.train(9).weights(), first.train(9).weights())


def test_an_old_checkpoints_own_copies_are_not_replaced(resume):
    first, second = Training(kinds.SavesThem).train(7), Training(kinds.SavesThem)
    assert resume(first, second, old=True) == []
    assert torch.equal(second.train(9).weights(), first.train(9).weights())


def test_another_optimizer_gets_copies_of_the_restored_weights(resume):
    first, second = Training(torch.optim.Adam).train(7), Training(kinds.Masters)
    _allowed, warning = resume(first, second, allowed=["optimizer"])
    assert "for optimizer.masters, so" in warning
    assert torch.equal(nn.utils.parameters_to_vector(second.optimizer.masters), first.weights())


@pytest.mark.parametrize("old", [False, True])
@pytest.mark.parametrize("kind", [kinds.GradientBuffers, kinds.SavesThem, torch.optim.Adam])
def test_nothing_is_added_for_buffers_or_for_what_is_saved_anyway(resume, kind, old):
    first, second = Training(kind).train(7), Training(kind)
    assert resume(first, second, old=old) == []
    assert [name for name in resume.names if name.startswith("copies/")] == []
    assert torch.equal(second.train(9).weights(), first.train(9).weights())


def test_copies_that_the_first_update_creates_are_named(resume):
    first, second = Training(kinds.Late).train(7), Training(kinds.Late)
    (warning,) = resume(first, second)
    assert "optimizer.masters do not exist before the first update" in warning
    assert torch.allclose(second.train(1).weights(), first.train(1).weights(), rtol=0.02, atol=1e-3)


@pytest.mark.parametrize(
    ("dtype", "attempt", "words"),
    [(torch.bfloat16, 2, ["has filled"]), (torch.bfloat16, 1, []), (torch.float32, 2, ["kept the initial weights"])],
    ids=["masters", "before a fault", "maybe the initial weights"],
)
def test_masters_follow_the_load_of_a_restarted_framework(dtype, attempt, words):
    first, second = Training(kinds.Masters, dtype=dtype).train(7), Training(kinds.Masters, dtype=dtype)
    expected = (first if "has filled" in words else second).weights()
    warnings = []
    with following_load(SimpleNamespace(attempt=attempt, warn=warnings.append), second.model, [second.optimizer]):
        second.model.load_state_dict(first.model.state_dict())
    assert torch.equal(nn.utils.parameters_to_vector(second.optimizer.masters), expected)
    assert all(word in warning for word, warning in zip(words, warnings, strict=True))
