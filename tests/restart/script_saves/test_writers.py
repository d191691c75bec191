"""The resume point and the checkpoint that a restart gets, for each real writer with each export beside it."""

import dataclasses
import json
import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from tests.e2e.scripts.unedited import writers
from tests.support.restart.handover import parse
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.file_types import Holds
from zrun.restart.script_saves import contents, hooks

__all__ = ["install", "parse", "start"]

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings(
        "ignore:The `srun` command", "ignore:`torch.jit.script", "ignore:Detected an existing checkpoint"
    ),
]

LIBRARIES = {
    "save_state": "accelerate",
    "fabric": "lightning",
    "deepspeed": "deepspeed",
    "pretrained": "transformers",
    "adapter": "peft",
}
EXPORT_STEPS = {"older": [4], "newer": [7], "same-step": [3, 6], "rewritten": [6, 8]}
"""The checkpoints are those of the steps 3 and 6."""
BESIDE = [("nothing", "older")]
BESIDE += [(export, age) for export in ("best", "pretrained", "adapter", "average") for age in EXPORT_STEPS]


@pytest.fixture(scope="module", autouse=True)
def process_group():
    with mock.patch.dict(os.environ, DS_ACCELERATOR="cpu"):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        yield
        dist.destroy_process_group()
    if accelerate := sys.modules.get("accelerate"):
        accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)


@pytest.fixture
def first(start, install):
    attempt = start(1)
    install(attempt.rank, "safetensors-files", "dcp-files")
    Path("out").mkdir()
    return attempt


def as_in_older_ledger():
    """Up to 0.7.0, zrun recorded that a safetensors file holds nothing, and did not look into a save of DCP."""
    ledger = Path("run/node-0/saved-work.jsonl")
    entries = hooks.current().ledger.read()
    for entry in entries:
        if "holds" in entry:
            entry["holds"] = {".safetensors": 0, ".distcp": None}.get(Path(entry["path"]).suffix, entry["holds"])
    with hooks.current().paused():
        ledger.write_text("\n".join(map(json.dumps, entries)))


@pytest.mark.parametrize(("export", "age"), BESIDE)
@pytest.mark.parametrize("writer", writers.WRITERS)
def test_the_checkpoint_is_chosen_and_an_export_promises_nothing(
    first, start, install, parse, monkeypatch, writer, export, age
):
    with hooks.current().paused():
        for name in LIBRARIES.keys() & {writer, export}:
            pytest.importorskip(LIBRARIES[name])
    if writer == "deepspeed":
        monkeypatch.setenv("LOCAL_RANK", "0")
        install(first.rank, "deepspeed")
    parse(("--resume", {}))
    model = writers.make_model(has_adapter=export == "adapter")
    training = writers.WRITERS[writer](model, "zero2" if writer == "deepspeed" else "single")
    for step in range(1, 11):
        training.step(torch.ones(4, writers.WIDTH))
        if step in (3, 6):
            training.save(step)
        if step in EXPORT_STEPS[age]:
            training.export(export)

    announced = [fields for kind, fields in first.events if kind is RankEventKind.SCRIPT_SAVED]
    points = [(save["step"], save["resumable"], save["is_export"]) for save in announced]
    if writer != "none":
        assert points == [(3, True, False), (6, True, False)]
        expected = (6, False)
    elif export != "nothing":
        assert points == [(step, False, True) for step in EXPORT_STEPS[age]]
        expected = (EXPORT_STEPS[age][-1], True)
    else:
        assert points == []
        expected = None

    def check_restart(number):
        start(number)
        newest = hooks.current().handover.newest
        assert (newest and (newest.step, newest.is_export)) == expected
        if writer != "none":
            assert parse(("--resume", {})) == training.path_of(6)

    check_restart(2)
    # An older ledger cannot tell two saves of DCP apart that follow the same step.
    if (writer, export) != ("dcp", "average") or 6 not in EXPORT_STEPS[age]:
        as_in_older_ledger()
        check_restart(3)


def flat_state(optimizer):
    states = optimizer.state_dict()["state"]
    return {f"state.{index}.{name}": tensor for index, state in states.items() for name, tensor in state.items()}


@pytest.mark.parametrize("layout", ["one file", "two files", "two files in an older ledger"])
def test_an_optimizer_that_is_saved_as_safetensors_makes_a_checkpoint(first, start, layout):
    first.optimizers = [torch.optim.Adam(first.model.parameters())]
    weights = first.train(2).model.state_dict()
    if layout == "one file":
        safetensors.torch.save_file(weights | flat_state(first.optimizers[0]), "out/a.safetensors")
    else:
        safetensors.torch.save_file(weights, "out/a.safetensors")
        safetensors.torch.save_file(flat_state(first.optimizers[0]), "out/b.safetensors")
    first.train().save("out/best.pt").train(2)
    if "older" in layout:
        as_in_older_ledger()
    start(2)
    newest = hooks.current().handover.newest
    assert (newest.step, newest.is_export) == (2, False)


def test_the_tensors_of_older_versions_of_safetensors_are_seen():
    descriptions = {"weight": {"dtype": "float32", "shape": [2, 3], "data": bytes(24)}}
    assert contents.contents_of_safetensors(descriptions, contents.Trained({(2, 3)})) == Holds.WEIGHTS


@dataclasses.dataclass
class Snapshot:
    model: dict
    optimizer: dict


def test_an_export_does_not_outrank_a_checkpoint_in_a_dataclass(first, start, parse):
    torch.save(Snapshot(first.train().model.state_dict(), first.optimizers[0].state_dict()), "out/last.pt")
    safetensors.torch.save_file(first.train().model.state_dict(), "out/model.safetensors")
    start(2)
    assert parse(("--resume", {})) == "out/last.pt"


def test_a_fault_before_the_usual_export_does_not_cost_the_checkpoint(first, start, parse):
    first.train(2).save_all()
    safetensors.torch.save_file(first.model.state_dict(), "out/model.safetensors")
    first.train(2).save_all()
    start(2)
    assert parse(("--resume", {})) == "last.pt"


def test_an_object_that_is_registered_with_accelerate_is_not_taken_for_the_checkpoint(first, start, parse):
    pytest.importorskip("accelerate")
    training = writers.Accelerate(writers.make_model(), "single")
    scheduler = torch.optim.lr_scheduler.StepLR(training.optimizer, 10)
    training.accelerator.register_for_checkpointing(scheduler, writers.make_model())
    training.step(torch.ones(writers.WIDTH))
    training.save(1)
    start(2)
    assert parse(("--resume", {})) == "out/step-1"
