"""A stand-in for Accelerate's Accelerator."""

import itertools
from pathlib import Path
from types import SimpleNamespace
from typing import Any


class Accelerator:
    """One rank of it."""

    is_main_process = sync_gradients = True
    project_configuration = SimpleNamespace(save_on_each_node=False)
    _models: tuple[Any, ...] = ()

    def save_state(self, folder: str) -> None:
        Path(folder).mkdir(parents=True)
        Path(folder, "model").write_text("weights")

    def load_state(self, folder: str) -> None:
        assert Path(folder, "model").read_text() == "weights"

    def skip_first_batches(self, loader: Any, count: int) -> Any:
        return itertools.islice(loader, count, None)
