"""Of several saves after one step, a restart is given one, and not the folder above them."""

from pathlib import Path

import pytest
import torch
from tests.support.restart.handover import FOLDERS, parse, run, save
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.restart.script_saves import hooks

__all__ = ["install", "parse", "start"]


def state_in(*folders):
    return [f"{folder}/{name}.pt" for folder in folders for name in ("model", "optimizer")]


@pytest.mark.parametrize(
    "names",
    [
        state_in("out/checkpoint-{}", "out/best-{}"),
        state_in("out/best", "out/checkpoint-{}"),
        [*FOLDERS, "out/model.pt"],
        ["export/step-{}/model.pt", *FOLDERS],
        # These belong together.
        state_in("out/checkpoint-{}/actor", "out/checkpoint-{}/critic"),
        state_in("out/checkpoint-{}/rank0", "out/checkpoint-{}/rank1"),
        ["out/checkpoint-{}/unet/model.pt", "out/checkpoint-{}/ema/model.pt", "out/checkpoint-{}/optimizer.pt"],
    ],
)
def test_the_checkpoint_is_the_folder_of_one_optimizer_state(start, parse, names):
    first = run(start(1), *names).train()
    assert first.of(RankEventKind.SCRIPT_SAVED, "path")[-1] == str(Path("out/checkpoint-4").absolute())
    start(2)
    assert parse(("--resume_from_checkpoint", {})) == "out/checkpoint-4"


def test_a_later_export_does_not_damage_the_checkpoint_beside_it(start, parse):
    first = run(start(1), *FOLDERS, "out/model.pt")
    first.save("out/model.pt").train(2)
    start(2)
    assert parse(("--resume", {})) == "out/checkpoint-4"


def test_a_fault_in_the_second_save_of_a_step_leaves_the_first(start, parse):
    first = run(start(1), *FOLDERS).train(2)
    save(first, 7, *FOLDERS, *state_in("out/best-{}"))
    Path("out/best-7/optimizer.pt").write_bytes(b"PK")
    start(2)
    assert not Path("out/best-7").exists()
    assert parse(("--resume", {})) == "out/checkpoint-7"


def test_folders_with_different_optimizer_states_stay_together(start):
    first = start(1).train(2)
    save(first, 2, *state_in("out/actor"), "out/critic/model.pt")
    torch.save({"state": {0: torch.ones(100)}, "param_groups": []}, "out/critic/optimizer.pt")
    first.train(2)
    start(2)
    assert hooks.current().handover.newest.folder == str(Path("out").absolute())
