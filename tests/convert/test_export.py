"""Exports, read back with torch's own readers."""

import json

import pytest
import torch
import torch.distributed.checkpoint as dcp
from tests.convert.training import Training, save
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from zrun.cli.main import main
from zrun.convert import lazy
from zrun.convert.exporting import export_checkpoint
from zrun.core.errors import CheckpointError, DamagedError, UsageError
from zrun.state.components.train_state import TrainState

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def test_plain_torch_continues_exactly(tmp_path, capsys):
    first, second, out = Training(3), Training(), tmp_path / "out"
    assert (
        main(["ckpt", "export", str(save(tmp_path, first.train_state)), "--format=torch", f"--to={out}", "--json"]) == 0
    )
    assert list(json.loads(capsys.readouterr().out)["files"]) == ["model.pt", "optimizer.pt", "scheduler.pt", "step.pt"]
    for name in ("model", "optimizer", "scheduler"):
        getattr(second, name).load_state_dict(torch.load(out / f"{name}.pt", weights_only=True))
    assert second.train() == first.train()


@pytest.mark.parametrize("file_bytes", [100, lazy.FILE_BYTES])
def test_dcp_continues_exactly(tmp_path, monkeypatch, file_bytes):
    monkeypatch.setattr(lazy, "FILE_BYTES", file_bytes)
    first, second = Training(3), Training()
    export_checkpoint(save(tmp_path, first.train_state), tmp_path / "out", "dcp")
    model, optimizer = get_state_dict(second.model, second.optimizer)
    state = {"model": model, "optimizer": optimizer, "step": 0}
    dcp.load(state, checkpoint_id=tmp_path / "out")
    set_state_dict(second.model, second.optimizer, model_state_dict=model, optim_state_dict=state["optimizer"])
    assert (state["step"], second.train(1)) == (3, first.train(1))


class Counting(nn.Linear):
    count = 0

    def get_extra_state(self):
        return {"count": self.count}

    def set_extra_state(self, state):
        self.count = state["count"]


def test_one_of_several_models_with_extra_state(tmp_path):
    first, second = Counting(2, 2), Counting(2, 2)
    first.count = 7
    path = save(tmp_path, TrainState({"a": first, "b": nn.Linear(1, 1)}))
    with pytest.raises(UsageError, match="exports one model"):
        export_checkpoint(path, tmp_path / "out", "hf")
    export_checkpoint(path, tmp_path / "out", "torch", component="model:a")
    second.load_state_dict(torch.load(tmp_path / "out" / "model-a.pt"))
    assert (second.count, second.weight.tolist()) == (7, first.weight.tolist())


def test_a_model_without_a_config_is_refused_for_from_pretrained(tmp_path):
    with pytest.raises(UsageError, match="no Transformers config for model,"):
        export_checkpoint(save(tmp_path, TrainState(nn.Linear(2, 2))), tmp_path / "out", "hf")
    assert not (tmp_path / "out").exists()


def test_pipeline_stages_with_clashing_names_are_refused(tmp_path):
    path = save(tmp_path, TrainState({f"stage-{n}-of-2": nn.Linear(2, 2) for n in range(2)}))
    with pytest.raises(CheckpointError, match="do not form one model"):
        export_checkpoint(path, tmp_path / "out", "torch")
    assert export_checkpoint(path, tmp_path / "out", "torch", component="model:stage-1-of-2").tensors == 2


@pytest.mark.parametrize("kind", ["hf", "torch", "dcp"])
def test_a_damaged_checkpoint_exports_nothing(tmp_path, kind):
    path = save(tmp_path, TrainState(Training().model))
    data = bytearray((path / "rank-0.safetensors").read_bytes())
    data[-1] ^= 1
    (path / "rank-0.safetensors").write_bytes(data)
    (tmp_path / "config.json").write_text('{"model_type": "custom"}')
    with pytest.raises(DamagedError):
        export_checkpoint(path, tmp_path / "new" / "out", kind, config=str(tmp_path))
    assert not (tmp_path / "new").exists()
