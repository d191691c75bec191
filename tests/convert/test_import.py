"""Imports of what torch, DCP and safetensors wrote, compared with the run that wrote it."""

import argparse
import pickle
from enum import Enum

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_model
from tests.convert.training import Training, start_from
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

from zrun.cli.main import main
from zrun.convert import lazy
from zrun.convert.importing import import_checkpoint
from zrun.core.errors import CheckpointError, DamagedError, UsageError
from zrun.formats.checkpoint.verify import verify
from zrun.state.components.train_state import TrainState

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def imported(tmp_path, value, **options):
    torch.save(value, tmp_path / "source")
    return import_checkpoint(tmp_path / "source", tmp_path / "out", **options).path


@pytest.mark.parametrize("kind", ["torch", "legacy", "lightning", "wrapped", "dcp", "dcp-numbered"])
def test_a_run_in_progress_continues_exactly(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(lazy, "FILE_BYTES", 200)
    first, second, source = Training(3), Training(), tmp_path / "source"
    state = first.state_dicts()
    if kind == "lightning":
        model, optimizer, scheduler = state.values()
        state = {"state_dict": model, "optimizer_states": [optimizer], "lr_schedulers": [scheduler]}
    elif kind == "wrapped":
        state["model"] = {f"_orig_mod.module.{key}": value for key, value in state["model"].items()}
    elif kind == "dcp":
        state = {"app": state | {"optimizer": get_optimizer_state_dict(first.model, first.optimizer)}}
    state |= {"global_step": 3, "config": {"steps": 1000}}
    if kind.startswith("dcp"):
        dcp.save(state, checkpoint_id=source)
    else:
        torch.save(state, source, _use_new_zipfile_serialization=kind != "legacy")
    if kind == "legacy":
        with pytest.raises(CheckpointError, match=r"format from before PyTorch 1\.6") as refusal:
            import_checkpoint(source, tmp_path / "out")
        assert "weights_only=False" in refusal.value.hint
        torch.save(torch.load(source, weights_only=False), source)
    assert import_checkpoint(source, tmp_path / "out").left_out == ["config"]
    assert verify(tmp_path / "out" / "step-000003").ok
    assert start_from(tmp_path, tmp_path / "out", second.train_state) == 3
    assert second.train() == first.train()


def test_weights_alone_start_a_new_run_in_the_dtype_of_the_script(tmp_path):
    source, reference, job = Training(3).model.bfloat16(), Training(), Training()
    save_model(source, tmp_path / "weights")  # keeps one name of each tied tensor
    reference.model.load_state_dict(source.state_dict())
    assert start_from(tmp_path, import_checkpoint(tmp_path / "weights", tmp_path / "out").path, job.train_state) == 0
    assert job.train() == reference.train()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda state: state.pop("optimizer"), "optimizer state missing"),
        (lambda state: state["model"].pop("1.bias"), "1.bias: not in the checkpoint"),
        (lambda state: state["model"].update({"4.weight": torch.ones(4, 4)}), "not tied"),
        (lambda state: state["optimizer"]["param_groups"].reverse(), "other parameters"),
        (lambda state: state.update(Training(1, torch.optim.SGD).state_dicts()), "another kind of optimizer"),
        (lambda state: state["scheduler"].pop("milestones"), "another kind of scheduler"),
    ],
)
def test_state_that_does_not_fit_the_script_is_refused(tmp_path, change, message):
    state = Training(3).state_dicts()
    change(state)
    with pytest.raises(CheckpointError, match=message):
        start_from(tmp_path, imported(tmp_path, state, step=3), Training().train_state)


def test_ambiguous_sources_need_options(tmp_path):
    with pytest.raises(UsageError, match="how many steps"):
        imported(tmp_path, Training(3).state_dicts())
    with pytest.raises(UsageError, match="no state dict of a model"):
        imported(tmp_path, torch.ones(3))
    a, b, model, ema = (nn.Linear(2, 2) for _ in range(4))
    state = {"a": a.state_dict(), "b": b.state_dict()}
    with pytest.raises(UsageError, match="several keys may be the model: a, b"):
        imported(tmp_path, state)
    start_from(tmp_path, imported(tmp_path, state, mapping={"extra:ema": "a"}), TrainState(model, extras={"ema": ema}))
    assert (model.weight.tolist(), ema.weight.tolist()) == (b.weight.tolist(), a.weight.tolist())


@pytest.mark.parametrize("place", ["file", "dcp-value", "dcp-metadata"])
def test_pickled_objects_are_refused(tmp_path, place):
    state, source = Training().state_dicts() | {"args": argparse.Namespace()}, tmp_path / "source"
    torch.save(state, source) if place == "file" else dcp.save(state, checkpoint_id=source)
    if place == "dcp-metadata":
        (source / ".metadata").write_bytes(pickle.dumps(state["args"]))
    with pytest.raises(CheckpointError, match=r"pickled argparse\.Namespace"):
        import_checkpoint(source, tmp_path / "out")


def test_dcp_metadata_may_refer_to_enum_members_by_name(tmp_path, monkeypatch):
    monkeypatch.setattr(Enum, "__reduce_ex__", lambda member, _: (getattr, (type(member), member.name)))
    source, target = nn.Linear(2, 2), nn.Linear(2, 2)
    dcp.save(source.state_dict(), checkpoint_id=tmp_path / "dcp")
    assert b"getattr" in (tmp_path / "dcp" / ".metadata").read_bytes()
    start_from(tmp_path, import_checkpoint(tmp_path / "dcp", tmp_path / "out").path, TrainState(target))
    assert torch.equal(target.weight, source.weight)


@pytest.mark.parametrize("name", ["a.pt", "a.safetensors", "dcp/.metadata", "dcp/__0_0.distcp"])
def test_damaged_sources_change_nothing(tmp_path, name):
    model = nn.Linear(8, 8)
    torch.save(model.state_dict(), tmp_path / "a.pt")
    save_model(model, tmp_path / "a.safetensors")
    dcp.save(model.state_dict(), checkpoint_id=tmp_path / "dcp")
    data, before = (tmp_path / name).read_bytes(), set(tmp_path.rglob("*"))
    variants = [b"", b"<html>Not Found</html>", data[: len(data) // 2], data[:-1]]
    if name.endswith((".pt", ".distcp")):
        variants.append(data.replace(model.bias.detach().numpy().tobytes(), bytes(32)))
    for damaged in variants:
        (tmp_path / name).write_bytes(damaged)
        with pytest.raises(DamagedError, match="is damaged"):
            import_checkpoint(tmp_path / name.partition("/")[0], tmp_path / "out")
        assert set(tmp_path.rglob("*")) == before


def test_the_command_reports_errors_with_their_exit_code(tmp_path, capsys):
    assert main(["ckpt", "import", str(tmp_path / "absent"), "--to", str(tmp_path / "out")]) == 102
    assert "no such file or directory" in capsys.readouterr().err
