"""How ZrunCallback resolves `resume_from_checkpoint`, with a stand-in Trainer."""

import importlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.integrations.test_chooser import checkpoint

from zrun.integrations.hf import ZrunCallback


@pytest.fixture
def trainer(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """Its `train` gives back where it goes on."""

    class Trainer:
        def __init__(self) -> None:
            self.args = SimpleNamespace(output_dir=str(tmp_path / "out"), should_save=True, world_size=1)
            self.callback_handler = SimpleNamespace(callbacks=[ZrunCallback()])

        def train(self, resume_from_checkpoint: Any = None) -> Any:
            return resume_from_checkpoint

        def _save_rng_state(self) -> None: ...

        def _save_checkpoint(self) -> None: ...

    monkeypatch.setattr(importlib, "import_module", lambda _: SimpleNamespace(Trainer=Trainer))
    return Trainer()


def test_a_checkpoint_may_be_named_by_a_path_object(trainer: Any, tmp_path: Path) -> None:
    checkpoint(tmp_path / "out", 10)
    other = checkpoint(tmp_path / "elsewhere", 5)
    assert trainer.train(resume_from_checkpoint=other) == trainer.train(str(other)) == str(other)
    assert trainer.train(True) == str(tmp_path / "out" / "checkpoint-10")
