"""A weak proxy whose object is gone holds nothing. zrun passes over it, and saves the rest."""

import weakref
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tests.support.state.attributes import Callback, follow, restore
from tests.support.state.engine import risks
from tests.support.state.proxies import add_dead_proxies, dead_proxy
from tests.support.state.scripts import Run, loop
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from zrun.core.errors import CheckpointError
from zrun.integrations.hf.omitted_state import watch_models
from zrun.state.data.object_access import attributes_of
from zrun.state.data.sampler_state import inner_streams
from zrun.state.loaders.own_generators import find_places
from zrun.state.marks.dataset_attributes import DatasetAttributes
from zrun.state.tensors.values import encode

__all__ = ["risks"]

EVERYWHERE = """
from tests.support.state.proxies import add_dead_proxies
add_dead_proxies(model, optimizer, loader, loader.sampler)
"""


@pytest.fixture
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("process_group")
def test_a_session_resumes_exactly(tmp_path):
    step = "seen.append(model[0].weight.tolist())"
    undisturbed, resumed = Run(tmp_path / "undisturbed"), Run(tmp_path / "resumed")
    undisturbed.attempt(loop(step=step))

    assert resumed.attempt(loop(EVERYWHERE, step), save=14) == []
    resumed.seen.clear()
    assert resumed.attempt(loop(EVERYWHERE, step)) == []
    assert resumed.seen == undisturbed.seen[14:]


def test_the_other_attributes_of_a_callback_are_restored(risks):
    first, second = Callback(count=0), Callback(count=0)
    add_dead_proxies(first, second)
    held = follow(first)
    first.count = 3
    restore(held, second)
    assert (second.count, risks) == (3, [])


def test_a_list_that_training_gives_a_proxy_is_reported_by_name(risks):
    owner = Callback(listeners=[])
    held = follow(owner)
    owner.listeners.append(dead_proxy())
    held.state_dict()
    assert risks == [("state-not-saved", "Callback.listeners changed during training but is not saved")]


def test_a_state_with_a_proxy_is_refused_like_any_other_that_cannot_be_saved():
    with pytest.raises(CheckpointError, match="listeners/0 is a weak proxy whose object is gone"):
        encode([dead_proxy()], "listeners")


def test_the_attributes_and_generators_of_a_dataset_are_found():
    dataset = TensorDataset(torch.ones(4))
    dataset.epoch, dataset.generator = 0, torch.Generator()
    add_dead_proxies(dataset)
    attributes = DatasetAttributes(dataset)
    dataset.epoch = 1
    assert attributes.changes() == {(0, "epoch"): 1}
    assert find_places(DataLoader(dataset))["loader.dataset.generator"] == (dataset, "generator")
    assert inner_streams(dataset) == {}


def test_a_second_model_of_a_trainer_is_watched():
    model, callback = nn.Linear(1, 1), Callback()
    handler = SimpleNamespace(callbacks=[callback])
    trainer = Callback(model=model, model_wrapped=model, teacher=nn.Linear(1, 1), callback_handler=handler)
    add_dead_proxies(trainer, callback)
    omitted = watch_models(trainer)
    assert omitted() == []
    trainer.teacher.weight.data += 1
    assert omitted() == ["teacher"]


def test_a_live_proxy_is_kept_and_its_object_runs_no_code():
    calls = []

    class Lazy:
        def __getattribute__(self, name):
            calls.append(name)
            return super().__getattribute__(name)

    lazy = Lazy()
    owner = Callback(live=weakref.proxy(lazy), dead=dead_proxy(), dead_function=weakref.proxy(lambda: None))
    assert list(attributes_of(owner)) == ["live"]
    assert calls == []
