"""The checkpoint of a failed job omits the frozen tensors that a resume can get back, and no others."""

import shutil

import pytest
from tests.support.state.frozen import LAYER, SMALL, Attempt, Tuned, at_exit, write_base

from zrun.core import env
from zrun.core.ipc.peer_snapshots import Peers
from zrun.formats.checkpoint import frozen_store, manifest
from zrun.formats.checkpoint.verify import verify
from zrun.state.components.progress import Progress
from zrun.state.snapshot import survey
from zrun.state.snapshot.persist import persist_newest
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors.frozen_sources import ModelFiles

__all__ = ["at_exit"]


@pytest.fixture
def fail(tmp_path, monkeypatch):
    """Takes a snapshot, calls `meanwhile`, writes the checkpoint, and returns how many layers that holds."""
    one, other = (tmp_path / name for name in "ab")
    paths = str(one), str(other)
    monkeypatch.setenv(env.PEERS, Peers("key", [("0", 1)]).to_json())
    monkeypatch.setattr(survey, "find_local_files", lambda: {0: paths})

    def fail(attempt, meanwhile=lambda: None, note=None):
        one.touch()
        other.touch()
        origin = CopyOrigin("j", 1, 0, 1, {"seed": 0}, frozen=note or attempt.frozen.note)
        snapshots = Snapshots({0: paths}, origin, 1, 0)
        snapshots.take(attempt.checkpoints.capture(attempt.state, Progress(3)))
        snapshots.wait()
        meanwhile()
        size = persist_newest(tmp_path / "saved", "j", "j", 0)["bytes"]
        assert verify(tmp_path / "saved/step-000003").problems == []
        # This script builds other weights, so each one has to come from the checkpoint, the store or the files.
        assert Attempt(tmp_path, Tuned(seed=7), 2).weights() == attempt.weights()
        assert size % LAYER < SMALL
        return size // LAYER

    return fail


@pytest.fixture
def tuning(tmp_path):
    return Attempt(tmp_path, Tuned(base=write_base(tmp_path / "base"))).train()


def test_a_pretrained_model_is_omitted(fail, tuning, tmp_path):
    assert fail(tuning) == 0
    assert manifest.read(tmp_path / "saved/step-000003").omitted.bytes == 3 * LAYER


def test_the_files_are_not_read_again_if_a_rank_has_compared_them(fail, tuning, tmp_path, monkeypatch):
    reads = []
    read = ModelFiles.read

    def counted(*arguments):
        reads.append((tmp_path / "saved/step-000003").exists())
        return read(*arguments)

    monkeypatch.setattr(ModelFiles, "read", counted)
    assert (fail(tuning), set(reads)) == (0, {True})


def test_the_writer_compares_what_no_rank_had_the_time_for(fail, tuning):
    assert fail(tuning, note=lambda: tuning.frozen.note() | {"found": []}) == 0


def test_a_layer_that_has_changed_is_written(fail, tuning):
    tuning.model.layers[1].data[-1, -1] += 1
    assert fail(tuning) == 1


def test_a_base_model_that_is_gone_is_written(fail, tuning, tmp_path):
    assert fail(tuning, lambda: shutil.rmtree(tmp_path / "base")) == 3


def test_a_layer_that_the_script_has_overwritten_in_the_files_is_written(fail, tuning, tmp_path):
    def change_the_last_element():
        file = tmp_path / "base/model.safetensors"
        file.write_bytes(file.read_bytes()[:-2] + b"\x01\x01")

    assert fail(tuning, change_the_last_element) == 1


def test_a_model_without_files_is_omitted_if_the_store_has_it(fail, tmp_path):
    assert fail(Attempt(tmp_path, Tuned()).train()) == 0


def test_a_model_without_files_is_written_once_the_store_is_gone(fail, tmp_path):
    assert fail(Attempt(tmp_path, Tuned()).train(), lambda: frozen_store.remove_unused(tmp_path / "saved")) == 3


def test_a_job_whose_checkpoints_are_complete_gets_a_complete_one(fail, tuning):
    assert fail(tuning, note=lambda: None) == 3
