"""State beyond plain parameters and optimizer moments. A resumed run must match an uninterrupted one."""

import random
from itertools import islice

import pytest
import torch
from tests.support.state.captured import (
    CASES,
    Centered,
    build,
    train,
)
from tests.support.state.round_trip import there_and_back
from torch.testing._internal.two_tensor import TwoTensor
from torch.utils.data import Sampler, WeightedRandomSampler

from zrun.core.errors import CheckpointError
from zrun.restart.resume.model_changes import ModelChanges
from zrun.state.components.train_state import TrainState
from zrun.state.data.loader import Loader
from zrun.state.tensors.values import decode


def weights(train_state):
    tensors = [*train_state.models["model"].parameters(), *train_state.models["model"].buffers()]
    return [(t.a.tolist(), t.b.tolist()) if isinstance(t, TwoTensor) else t.tolist() for t in tensors]


@pytest.mark.parametrize("saved_at", [0, 3])
@pytest.mark.parametrize("case", CASES)
def test_resume_matches_an_uninterrupted_run(tmp_path, case, saved_at):
    reference, first, second = build(case), build(case), build(case)
    train(reference, range(6))
    train(first, range(saved_at))
    there_and_back(tmp_path, first, second)
    train(second, range(saved_at, 6))
    assert weights(second) == weights(reference)


@pytest.mark.parametrize("case", ["flags", "optimizer state_dict"])
def test_optimizer_tensors_are_filled_in_place(tmp_path, case):
    def tensors(train_state):
        optimizer = train_state.optimizers["optimizer"]
        return [t for state in getattr(optimizer, "inner", optimizer).state.values() for t in state.values()]

    first, second = build(case), build(case)
    train(first, range(3))
    train(second, range(1))
    captured = tensors(second)
    there_and_back(tmp_path, first, second)
    assert list(map(id, tensors(second))) == list(map(id, captured))
    assert [t.tolist() for t in captured] == [t.tolist() for t in tensors(first)]


def test_initial_state_that_aliases_a_parameter_does_not_overwrite_it(tmp_path):
    first, second = build("flags"), build("flags")
    for train_state, make in ((first, torch.zeros_like), (second, torch.detach)):
        weight = train_state.models["model"][0].weight
        train_state.optimizers["optimizer"].state[weight]["anchor"] = make(weight)
    there_and_back(tmp_path, first, second)
    assert weights(second) == weights(first)


def test_constant_buffers_and_duplicate_tensors_are_not_saved():
    def names(case, prefix):
        train_state = build(case)
        train(train_state, range(2))
        return [shard.name for shard in train_state.flatten()[0] if shard.name.startswith(prefix)]

    assert names("non-persistent buffers", "buffers/") == ["buffers/model/center", "buffers/model/first"]
    assert names("optimizer state_dict", "custom/") == ["custom/optimizer/n"]


def test_a_parameter_frozen_after_setup_and_unfrozen_later_stays_trainable(tmp_path):
    first, second = build("flags"), build("flags")
    for train_state in (first, second):
        train_state.models["model"].requires_grad_(False)
    first.flatten()
    first.models["model"].requires_grad_(True)
    there_and_back(tmp_path, first, second)
    assert all(p.requires_grad for p in second.models["model"].parameters())


def test_another_job_does_not_inherit_a_final_evaluation_mode(tmp_path, monkeypatch):
    monkeypatch.setenv("ZRUN_JOB", "another")
    first, second = build("flags"), build("flags")
    first.models["model"].eval()
    there_and_back(tmp_path, first, second)
    assert all(module.training for module in second.models["model"].modules())


def test_another_job_keeps_its_own_modes_and_inherits_switched_ones(tmp_path, monkeypatch):
    monkeypatch.setenv("ZRUN_JOB", "another")
    first, second = build("flags"), build("flags")
    first.models["model"][2].eval()
    second.models["model"][1].eval()
    there_and_back(tmp_path, first, second)
    assert [layer.training for layer in second.models["model"]] == [True, False, False]


def test_module_state_survives_torch_save(tmp_path):
    model, other = Centered(), Centered()
    state = ModelChanges(model)
    model.eval().requires_grad_(False)(torch.ones(2, 3))
    torch.save(state.capture(), tmp_path / "state.pt")
    ModelChanges(other).restore(torch.load(tmp_path / "state.pt", weights_only=True))
    assert (other.training, other.weight.requires_grad, other.center.tolist()) == (False, False, [0.5] * 3)
    assert list(other.state_dict()) == ["weight", "bias"]


def test_only_tensor_subclasses_are_rebuilt():
    with pytest.raises(CheckpointError, match=r"builtins\.dict is not defined"):
        decode({"~wrapper": ["builtins", "dict", {}, []]}, pytest.fail)


class OwnGenerator(Sampler):
    def __init__(self):
        self.random = random.Random(1)

    def __iter__(self):
        return iter(self.random.sample(range(12), 12))

    def state_dict(self):
        return {"random": self.random.getstate()}

    def load_state_dict(self, state):
        self.random.setstate(state["random"])


class Seekable:
    def __init__(self, weights):
        self.weights = weights.numpy()

    def __len__(self):
        return 12

    def indices(self, epoch, start, count, seed):
        return self.weights.argsort()[start : start + count]


SAMPLERS = {"weighted": lambda w: WeightedRandomSampler(w, 12), "own": lambda _: OwnGenerator(), "seekable": Seekable}


@pytest.mark.forks
@pytest.mark.parametrize(("workers", "saved_at"), [(0, 4), (0, 6), (1, 7)])
@pytest.mark.parametrize("kind", SAMPLERS)
def test_a_changing_sampler_resumes_in_the_same_order(tmp_path, kind, workers, saved_at):
    def start():
        scores = torch.ones(12, dtype=torch.float64)
        loader = Loader(range(12), global_batch=3, sampler=SAMPLERS[kind](scores), num_workers=workers)
        loader.attach(0, 1, 0)
        return loader, scores

    def read(loader, scores, count):
        batches = []
        for share in islice(loader, count):
            scores[share.data] /= 3
            batches.append(share.data.tolist())
        return batches

    first, second = start(), start()
    before = read(*first, saved_at)
    there_and_back(tmp_path, TrainState(loader=first[0]), TrainState(loader=second[0]))
    second[0].seek(saved_at)
    assert before + read(*second, 16 - saved_at) == read(*start(), 16)
