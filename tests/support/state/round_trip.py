"""Saves a training state and loads it again."""

from pathlib import Path

import pytest

from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState


def there_and_back(tmp_path: Path, saved: TrainState, loaded: TrainState) -> None:
    def folder(attempt: int) -> Checkpointer:
        return Checkpointer(
            tmp_path / "c", job="j", name="n", attempt=attempt, rank=0, world_size=1, seed=0, warn=pytest.fail
        )

    first = folder(1)
    first.claim(0)
    first.save(saved, Progress(step=1), {})
    assert folder(2).restore(loaded, "auto", {}).progress == Progress(step=1)
