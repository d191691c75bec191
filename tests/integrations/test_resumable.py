"""Resumable restores the data position, with a stand-in Accelerator."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from torch.utils.data import DataLoader, IterableDataset

from zrun.integrations.accelerate import Resumable


class Stream(IterableDataset):  # type: ignore[type-arg]
    """Of no length."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(6))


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


def seen(folder: Path, dataset: Any, until: int | None = None) -> list[int]:
    """The samples of two epochs, or of the first `until` steps of this attempt."""
    run = Resumable(Accelerator(), folder, every=2)
    batches = run.batches(DataLoader(dataset, batch_size=1), epochs=2)
    return [int(batch) for batch in itertools.islice(batches, until)]


@pytest.mark.parametrize("dataset", [Stream(), range(6)], ids=["stream", "list"])
@pytest.mark.parametrize(("until", "saved"), [(4, 2), (5, 4), (7, 6), (9, 8)])
def test_a_loop_continues_with_the_sample_after_the_last_save(
    tmp_path: Path, dataset: Any, until: int, saved: int
) -> None:
    whole = [*range(6), *range(6)]
    assert seen(tmp_path, dataset, until) == whole[:until]
    assert seen(tmp_path, dataset) == whole[saved:]


def test_a_checkpoint_with_the_users_files_is_not_pruned(tmp_path: Path) -> None:
    seen(tmp_path, range(6), 3)
    (tmp_path / "step-000002/notes").write_text("mine")
    seen(tmp_path, range(6))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-000002", "step-000010", "step-000012"]
