"""The disk space check before the first step."""

from pathlib import Path
from typing import Any

import pytest
import torch
from tests.core import written
from torch import nn

from zrun.core.host import file_system
from zrun.core.strings.formatting import format_size
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.disk import space
from zrun.state.disk.space import Retention
from zrun.state.disk.write_errors import DiskFullError


@pytest.fixture
def outlook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The warning for a new run that keeps three checkpoints of 100 bytes, if any."""
    monkeypatch.setattr(space, "estimate", lambda _: 100)

    def check(free: int) -> str:
        told: list[str] = []
        monkeypatch.setattr(file_system, "free_bytes", lambda path: free)
        space.check(TrainState(), tmp_path, Retention(3), resumed=False, warn=told.append)
        return "".join(told)

    return check


def trained(kind: Any, **options: Any) -> tuple[TrainState, TrainState]:
    """The same state before its first step and after it."""
    both = []
    for steps in (0, 1):
        model = nn.Sequential(nn.Linear(40, 30), nn.BatchNorm1d(30))
        model[1].bias.requires_grad_(False)
        optimizer = kind(model.parameters(), lr=0.1, **options)
        for _ in range(steps):
            model(torch.randn(8, 40)).sum().backward()
            optimizer.step()
        both.append(TrainState(model, optimizer))
    return both[0], both[1]


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (torch.optim.AdamW, {}),
        (torch.optim.Adam, {"amsgrad": True}),
        (torch.optim.SGD, {}),
        (torch.optim.SGD, {"momentum": 0.9}),
        (torch.optim.RMSprop, {"centered": True, "momentum": 0.1}),
        (torch.optim.Adagrad, {}),
        (torch.optim.NAdam, {}),
        (torch.optim.RAdam, {}),
        (torch.optim.Adadelta, {}),
        (torch.optim.Adamax, {}),
        (torch.optim.ASGD, {}),
        (torch.optim.Rprop, {}),
    ],
)
def test_what_is_estimated_before_the_first_step_is_what_is_saved_after_it(
    kind: Any, options: dict[str, Any], tmp_path: Path
) -> None:
    before, after = trained(kind, **options)
    made = Checkpointer(tmp_path, job="toy-1", name="toy", attempt=1, rank=0, world_size=1, seed=0, warn=print)
    made.claim(0)
    saved = made.save(after, Progress(step=1), {}).bytes
    headers = 6000
    assert space.estimate(before) <= saved <= space.estimate(before) + headers
    assert abs(space.estimate(after) - space.estimate(before)) < 100, "step counters and the like"


def test_the_newest_checkpoint_tells_more_than_an_estimate(outlook: Any, tmp_path: Path) -> None:
    written.write(tmp_path, 1)
    size = sum(path.stat().st_size for path in tmp_path.glob("*/*.safetensors"))
    assert outlook(3 * size) == "", "those that are there will go"
    assert outlook(3 * size - 1).endswith(
        f"4 checkpoints of {format_size(size)} in {tmp_path}, {format_size(3 * size - 1)} free "
        f"plus {format_size(size)} of existing checkpoints; lower it, or free up space"
    )


def test_the_estimate_counts_the_peak_number_of_checkpoints() -> None:
    assert Retention(3).peak_checkpoint_count == 4
    assert Retention(3, 1000, 2000).peak_checkpoint_count == 4
    assert Retention(3, 1000, 10_000).peak_checkpoint_count == 11
    assert Retention(0).peak_checkpoint_count == 2


def test_required_and_free_space_are_reported(outlook: Any, tmp_path: Path) -> None:
    with pytest.raises(DiskFullError) as refusal:
        outlook(99)
    assert str(refusal.value) == f"disk full: 100 bytes needed for a checkpoint in {tmp_path}, 99 bytes free"
    assert outlook(100).startswith("checkpoint.keep will not fit")
    assert outlook(-1) == "", "nobody can say"
    assert outlook(399) == (
        f"checkpoint.keep will not fit: about 400 B needed for 4 checkpoints of 100 B in {tmp_path}, 399 B "
        "free; lower it, or free up space"
    )
    assert outlook(400) == ""


def test_a_shortage_is_given_in_readable_sizes(tmp_path: Path) -> None:
    gib = 1 << 30
    assert space.describe_shortage(space.Room(3 * gib, 6 * gib, 4 * gib), tmp_path, Retention(3)) == (
        f"checkpoint.keep will not fit: about 12.0 GiB needed for 4 checkpoints of 3.0 GiB in {tmp_path}, "
        "4.0 GiB free plus 6.0 GiB of existing checkpoints; lower it, or free up space"
    )
    assert space.describe_shortage(space.Room(3 * gib, 0, gib // 2), tmp_path, Retention(3)).startswith(
        f"disk full: 3.0 GiB needed for a checkpoint in {tmp_path}, 512.0 MiB free: free up space"
    )


def test_a_new_run_is_refused_and_a_resumed_one_is_warned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train_state, _ = trained(torch.optim.AdamW)
    needed = space.estimate(train_state)
    told: list[str] = []
    monkeypatch.setattr(file_system, "free_bytes", lambda path: needed - 1)
    with pytest.raises(DiskFullError, match=rf"disk full: {needed} bytes needed .*, {needed - 1} bytes free"):
        space.check(train_state, tmp_path, Retention(3), resumed=False, warn=told.append)
    space.check(train_state, tmp_path, Retention(3), resumed=True, warn=told.append)
    assert [f"{format_size(needed - 1)} free" in text for text in told] == [True]
    monkeypatch.setattr(file_system, "free_bytes", lambda path: needed * 3)
    space.check(train_state, tmp_path, Retention(3), resumed=False, warn=told.append)
    assert told[1].startswith(f"checkpoint.keep will not fit: about {format_size(needed * 4)} needed for 4 ")
    monkeypatch.setattr(file_system, "free_bytes", lambda path: needed * 4)
    space.check(train_state, tmp_path, Retention(3), resumed=False, warn=told.append)
    assert len(told) == 2
