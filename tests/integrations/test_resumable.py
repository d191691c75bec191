"""Resumable restores the data position, with a stand-in Accelerator."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.integrations.accelerator import Accelerator
from torch.utils.data import DataLoader, IterableDataset

from zrun.integrations.accelerate import Resumable


class Stream(IterableDataset):  # type: ignore[type-arg]
    """Of no length."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(6))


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
