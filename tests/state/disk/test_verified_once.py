"""Offline verification and export of checkpoints that ranks wrote."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from zrun.formats.checkpoint import verify as checking
from zrun.formats.checkpoint.export import export
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState


def test_a_checkpoint_of_a_real_optimizer_is_digested_once_and_exported_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = nn.Sequential(nn.Linear(40, 30), nn.BatchNorm1d(30), nn.Linear(30, 2, dtype=torch.float32))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    model(torch.randn(8, 40)).sum().backward()
    optimizer.step()
    made = Checkpointer(tmp_path, job="toy-1", name="toy", attempt=1, rank=0, world_size=1, seed=0, warn=print)
    made.claim(0)
    saved = made.save(TrainState(model, optimizer), Progress(step=7), {})
    digested: list[int] = []
    real = checking.digest

    def digest(handle: int, start: int, end: int, *more: object) -> bool:
        digested.append(end - start)
        return real(handle, start, end, *more)  # type: ignore[arg-type]

    monkeypatch.setattr(checking, "digest", digest)
    seen = checking.verify(saved.path)
    assert seen.ok
    assert sum(digested) == seen.bytes, "nothing twice, and nothing left out"

    export(saved.path, tmp_path / "out", consolidate=False, only_model=True)
    exported = load_file(tmp_path / "out" / "model.safetensors")
    assert set(exported) == {f"model/{name}" for name in model.state_dict()}
    for name, tensor in model.state_dict().items():
        assert torch.equal(exported[f"model/{name}"], tensor)
