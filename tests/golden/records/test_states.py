"""What a stored state says beside its tensors: their devices, the position in samples, and what an export needs."""

from unittest.mock import MagicMock

import pytest
import torch
from tests.golden.records.conftest import each_release, last_checkpoint

from zrun.convert.exporting import export_checkpoint
from zrun.convert.state_dicts import StateDicts
from zrun.state.resize.arithmetic import Batching
from zrun.state.resize.resizer import Resizer
from zrun.state.tensors import placement


@each_release("records-resized")
def test_each_tensor_returns_to_its_kind_of_device(run):
    with last_checkpoint(run) as source:
        source.model_device = torch.device("cuda", 3)
        assert placement.find_device(source, "model/layer.weight") == torch.device("cuda", 3)
        assert placement.find_device(source, "optimizer:0/model/layer.weight/step") == torch.device("cpu")


@each_release("records-resized")
def test_a_change_of_the_global_batch_lasts(run):
    resizer = Resizer(MagicMock())
    with last_checkpoint(run) as source:
        resizer.load(source.values["progress"]["run_state"]["position"]["samples"], source.manifest.step)

    position = resizer.saved
    assert (position.step, position.batching.global_batch) == (10, 4)
    assert position.samples == 8 + 5 * 4  # of the first ten samples, two were repeated to fill a step
    assert position.planned_step == 7
    assert resizer.plan(position.batching, None) == position
    assert resizer.record(0, 7)["leads"] == [[3, 2, 24]]


@each_release("run-session-stream")
def test_a_sessions_loader_has_a_position_in_samples(run):
    resizer = Resizer(MagicMock())
    with last_checkpoint(run) as source:
        manifest = source.manifest
        resizer.load(source.values["data/sampler"]["rank"]["samples"], manifest.step)

    assert resizer.saved.samples == 8 * manifest.step > 0
    assert resizer.saved.batching == Batching(**manifest.fingerprint["batching"])


@each_release("failed-stream")
def test_an_inner_model_is_described_with_its_adapter(run):
    with last_checkpoint(run) as source:
        description = StateDicts(source).model_description("model")["inner_models"]["net"]

    assert description["config"]["architectures"] == ["LlamaForCausalLM"]
    assert description["adapters"]["default"]["target_modules"] == ["v_proj"]


@pytest.mark.long
@each_release("failed-stream")
def test_peft_loads_the_export_of_that_model(run, tmp_path):
    from peft import AutoPeftModelForCausalLM

    with last_checkpoint(run) as source:
        export_checkpoint(source.folder, tmp_path / "exported", "hf")
        weights = AutoPeftModelForCausalLM.from_pretrained(tmp_path / "exported").state_dict()
        assert sum("lora_" in name for name in weights) == 2
        for name, weight in weights.items():
            assert torch.equal(weight, source.read_whole_tensor(f"model/net.{name}")), name
