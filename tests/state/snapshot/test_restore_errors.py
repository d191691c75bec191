"""An error that says nothing against a snapshot does not send the job back to the disk."""

import errno

import pytest
from tests.support.state.snapshot_node import Node, weights

from zrun.core.errors import LoadError, UnreadableError
from zrun.core.storage import reads
from zrun.state.components.train_state import TrainState
from zrun.state.snapshot import choice, restore, search
from zrun.watch.rank.consensus import Consensus


@pytest.mark.parametrize(
    ("owner", "name", "error", "ending"),
    [
        (TrainState, "load", RuntimeError("CUDA error: unspecified launch failure"), LoadError),
        (choice, "claimed_resume_steps", OSError(errno.EIO, "Input/output error"), UnreadableError),
    ],
)
def test_it_is_retried_once_and_then_ends_the_attempt(tmp_path, monkeypatch, owner, name, error, ending):
    node = Node(tmp_path)
    node.step(7)
    node.snapshot()
    model = weights(node.size)
    original = getattr(owner, name)
    errors = [error] * 3

    def failing(*arguments):
        if errors:
            raise errors.pop()
        return original(*arguments)

    def resume():
        restorer = restore.SnapshotRestorer(Consensus(0, 1), "toy", lambda _: None, {})
        return restorer.restore(tmp_path / "checkpoints", TrainState(model), {})

    monkeypatch.setattr(reads, "PAUSE_S", 0.0)
    monkeypatch.setattr(search, "find_local_files", lambda: node.places)
    monkeypatch.setattr(owner, name, failing)
    with pytest.raises(ending):
        resume()
    assert (resume().progress.step, model[0][0].item()) == (7, 7)
