"""Conversions of Transformers models, read back with from_pretrained, load_state_dict and dcp.load."""

import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from tests.convert.training import save, start_from

from zrun.convert import lazy
from zrun.convert.exporting import export_checkpoint
from zrun.convert.importing import import_checkpoint
from zrun.core.errors import CheckpointError
from zrun.state.components.train_state import TrainState

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]


def tiny():
    from transformers import GPT2Config, GPT2LMHeadModel

    return GPT2LMHeadModel(GPT2Config(n_layer=1, n_head=2, n_embd=8, vocab_size=50, n_positions=8))


def logits(model):
    return model.eval()(torch.arange(8)[None]).logits


def zeroed(model):
    for parameter in model.parameters():
        parameter.detach().zero_()
    return model


def check_all_readers(tmp_path, model):
    from transformers import AutoModelForCausalLM

    expected, path = logits(model), save(tmp_path, TrainState(model))
    for kind in ("hf", "torch", "dcp"):
        out = tmp_path / kind
        assert export_checkpoint(path, out, kind).warnings == []
        if kind == "hf":
            loaded, problems = AutoModelForCausalLM.from_pretrained(out, output_loading_info=True)
            assert not any(problems.values())
            assert loaded.lm_head.weight is loaded.transformer.wte.weight
        elif kind == "torch":
            (loaded := zeroed(model)).load_state_dict(torch.load(out / "model.pt"))
        else:
            dcp.load({"model": (loaded := zeroed(model)).state_dict()}, checkpoint_id=out)
        assert torch.equal(logits(loaded), expected)
        check_import(tmp_path, out, model)
        shutil.rmtree(out)
    shutil.rmtree(path)


def check_import(tmp_path, source, model):
    expected = logits(model)
    start_from(tmp_path, import_checkpoint(source, tmp_path / "imported").path, TrainState(zeroed(model)))
    assert torch.equal(logits(model), expected)
    shutil.rmtree(tmp_path / "imported")


@pytest.mark.long
def test_distilgpt2(tmp_path):
    from huggingface_hub import hf_hub_download
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    check_import(tmp_path, Path(hf_hub_download("distilbert/distilgpt2", "model.safetensors")), model)
    check_all_readers(tmp_path, model)


def test_a_bf16_model_in_several_files(tmp_path, monkeypatch):
    monkeypatch.setattr(lazy, "FILE_BYTES", 1000)
    check_all_readers(tmp_path, tiny().bfloat16())


def test_weights_that_from_pretrained_would_ignore_are_refused(tmp_path):
    model = tiny()
    model.value_head = torch.nn.Linear(8, 1)
    with pytest.raises(CheckpointError, match=r"do not fit GPT2LMHeadModel: value_head\.\w+ is unexpected"):
        export_checkpoint(save(tmp_path, TrainState(model)), tmp_path / "out", "hf")
    assert not (tmp_path / "out").exists()
