"""Checkpoints that omit frozen tensors: they are small, and a resume gets every tensor back or is refused."""

import errno
import os
import shutil
import threading
import time

import pytest
import torch
from safetensors.torch import load_file
from tests.support.state.frozen import (
    LAYER,
    SMALL,
    Attempt,
    Sharded,
    Tuned,
    at_exit,
    on_ranks,
    stored_bytes,
    write_base,
)

from zrun.convert.exporting import export_checkpoint
from zrun.core.host import file_system
from zrun.formats.checkpoint import frozen_store, manifest, pruning
from zrun.formats.checkpoint.export import export
from zrun.formats.checkpoint.leftovers import list_leftovers
from zrun.formats.checkpoint.verify import verify
from zrun.state.disk import frozen_writer
from zrun.state.tensors.frozen_sources import ModelFiles
from zrun.state.tensors.reader import FrozenMissingError

__all__ = ["at_exit", "on_ranks"]


def test_a_pretrained_model_is_never_written(tmp_path):
    base = write_base(tmp_path / "base")
    first = Attempt(tmp_path, Tuned(base=base)).train()
    saved = first.save()
    assert (saved.bytes < SMALL, stored_bytes(tmp_path), verify(saved.path).problems) == (True, 0, [])
    shutil.copytree(base, tmp_path / "moved")
    shutil.rmtree(base)
    assert Attempt(tmp_path, Tuned(base=tmp_path / "moved"), 2).weights() == first.weights()


def test_a_model_without_files_is_stored_once_for_all_attempts(tmp_path):
    expected = None
    for number in (1, 2, 3):
        attempt = Attempt(tmp_path, Tuned(seed=number), number)
        assert expected in (None, attempt.weights())
        assert attempt.train().save(number).bytes < SMALL
        assert 3 * LAYER < stored_bytes(tmp_path) < 3 * LAYER + SMALL
        expected = attempt.weights()


@pytest.mark.parametrize("steps", [0, 3])
def test_random_rows_in_a_pretrained_tensor_survive(tmp_path, steps):
    def build():
        model = Tuned(base=write_base(tmp_path / "base"))
        model.layers[1].data[77].normal_()
        return model

    first = Attempt(tmp_path, build()).train(steps)
    written = first.save(stop_by=time.time() + 60).bytes
    assert LAYER < written + stored_bytes(tmp_path) < LAYER + SMALL
    assert (written < SMALL) == bool(steps)
    assert Attempt(tmp_path, build(), 2).weights() == first.weights()


def test_a_stop_during_the_comparison_still_stores_what_the_files_lack(tmp_path, monkeypatch, at_exit):
    committed = threading.Event()
    read = ModelFiles.read
    monkeypatch.setattr(ModelFiles, "read", lambda *args: committed.wait() and read(*args))
    model = Tuned(base=write_base(tmp_path / "base"))
    model.layers[1].data[77].normal_()
    first = Attempt(tmp_path, model)
    assert first.save(1).bytes > 3 * LAYER, "a timed save has no reason to take the risk"
    assert first.save(2, stop_by=time.time() + 60).bytes < SMALL
    committed.set()
    at_exit[0]()
    assert Attempt(tmp_path, Tuned(base=tmp_path / "base"), 2).weights() == first.weights()


def test_tensors_that_change_are_saved_whatever_their_flag_says(tmp_path):
    def build():
        model = Tuned(base=write_base(tmp_path / "base"))
        model.layers[0].requires_grad_()
        return model

    first = Attempt(tmp_path, build()).train()
    first.model.layers[0].data += 1
    first.model.layers[0].requires_grad_(False)
    first.model.layers[1].data[5, 5] += 1
    assert 2 * LAYER < first.save().bytes < 2 * LAYER + SMALL
    second = Attempt(tmp_path, build(), 2)
    second.save(2, stop_by=time.time())
    assert Attempt(tmp_path, build(), 3).weights() == first.weights()


def test_a_changed_base_model_is_refused_and_nothing_is_lost(tmp_path):
    base = write_base(tmp_path / "base")
    first = Attempt(tmp_path, Tuned(base=base)).train()
    first.save()
    with pytest.raises(FrozenMissingError, match=r"differ from the saved ones \(layers.0, .*/base") as refusal:
        Attempt(tmp_path, Tuned(base=write_base(base, seed=5)), 2)
    assert (refusal.value.code, list(refusal.value.changed_keys)) == ("checkpoint-mismatch", ["frozen"])
    allowed = Attempt(tmp_path, Tuned(base=base), 3, allowed=["frozen"])
    assert allowed.model.adapter.tolist() == [3] * 4
    assert allowed.model.layers[0].equal(Tuned(base=base).layers[0])
    assert "(allowed)" in allowed.warnings[0]
    assert Attempt(tmp_path, Tuned(base=write_base(base)), 4).weights() == first.weights()


def test_a_stop_commits_before_the_store_is_written(tmp_path, monkeypatch, at_exit):
    committed = threading.Event()
    monkeypatch.setattr(frozen_writer, "fsync_folder", lambda _: committed.wait())
    first = Attempt(tmp_path, Tuned(seed=1))
    first.frozen.step_done()
    assert first.save(stop_by=time.time() + 60).bytes < SMALL
    assert stored_bytes(tmp_path) == 0
    committed.set()
    first.checkpoints.untrack_frozen()
    at_exit[0]()
    assert first.warnings == []
    assert Attempt(tmp_path, Tuned(seed=2), 2).weights() == first.weights()


def test_without_time_for_the_store_only_a_rebuilt_model_resumes(tmp_path, monkeypatch, at_exit):
    monkeypatch.setattr(frozen_writer.FrozenWriter, "write_rest", lambda *_: None)
    first = Attempt(tmp_path, Tuned(seed=1))
    first.save(stop_by=time.time())
    at_exit[0]()
    assert "could not be stored in time" in first.warnings[0]
    with pytest.raises(FrozenMissingError):
        Attempt(tmp_path, Tuned(seed=2), 2)
    assert Attempt(tmp_path, Tuned(seed=1), 3).weights() == first.weights()


@pytest.mark.parametrize("trouble", ["loaded before", "not allowed", "no room", "quota", "deleted"])
def test_what_cannot_be_stored_is_in_the_checkpoint(tmp_path, monkeypatch, trouble):
    def over_quota(_):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    if trouble == "no room":
        monkeypatch.setattr(file_system, "free_bytes", lambda _: 8 * LAYER)
    if trouble == "quota":
        monkeypatch.setattr(frozen_writer, "fsync_folder", over_quota)
    first = Attempt(tmp_path, Tuned(1), may_store=trouble != "not allowed", from_scratch=trouble != "loaded before")
    first.train(0 if trouble == "loaded before" else 3)
    if trouble == "deleted":
        assert frozen_store.remove_unused(tmp_path / "saved") > 3 * LAYER
    saved = first.save(stop_by=time.time() + 60)
    assert (manifest.read(saved.path).format, stored_bytes(tmp_path)) == (3, 0)
    assert Attempt(tmp_path, Tuned(2), 2).weights() == first.weights()


def test_a_corrupt_store_is_not_loaded(tmp_path):
    Attempt(tmp_path, Tuned(1)).train().save()
    (file,) = tmp_path.glob("saved/.zrun/frozen/*")
    file.write_bytes(file.read_bytes()[:-4] + b"flip")
    with pytest.raises(FrozenMissingError, match=r"\(layers.2\)"):
        Attempt(tmp_path, Tuned(2), 2)


def test_the_store_is_a_leftover_once_no_checkpoint_refers_to_it(tmp_path):
    directory = tmp_path / "saved"
    first = Attempt(tmp_path, Tuned(1)).train()
    saved = first.save()
    assert (list_leftovers(directory, time.time()), frozen_store.remove_unused(directory)) == ([], 0)
    aside = saved.path.rename(pruning.make_control_dir(directory, "after-step-000000.a") / saved.path.name)
    assert frozen_store.remove_unused(directory) == 0
    assert export_checkpoint(aside, tmp_path / "out", "torch").warnings == []
    shutil.rmtree(aside)
    (leftover,) = list_leftovers(directory, time.time())
    assert pruning.delete_leftover(directory, leftover)
    assert stored_bytes(tmp_path) == 0


def test_an_export_is_complete_or_says_what_it_lacks(tmp_path):
    model = Tuned(base=write_base(tmp_path / "base"))
    model.layers[2].data.normal_()
    saved = Attempt(tmp_path, model).train().save()
    assert export_checkpoint(saved.path, tmp_path / "whole", "torch").warnings == []
    exported = torch.load(tmp_path / "whole" / "model.pt")
    assert all(tensor.equal(exported[name]) for name, tensor in model.state_dict().items())

    raw = export(saved.path, tmp_path / "raw", consolidate=False, only_model=True)
    assert raw.omitted == [f"model/layers.{index}" for index in range(3)]
    assert load_file(tmp_path / "raw" / "model.safetensors").keys() == {"model/adapter"}

    shutil.rmtree(tmp_path / "base")
    (warning,) = export_checkpoint(saved.path, tmp_path / "part", "torch").warnings
    assert warning.startswith("2 frozen tensors of model were not exported (layers.0, layers.1)")
    assert torch.load(tmp_path / "part" / "model.pt").keys() == {"adapter", "layers.2"}


@pytest.mark.parametrize("pretrained", [False, True])
@pytest.mark.parametrize(("before", "after"), [(3, 3), (3, 2), (2, 1)])
def test_sharded_tensors_resume_on_any_number_of_ranks(tmp_path, on_ranks, pretrained, before, after):
    base = write_base(tmp_path / "base") if pretrained else None

    def save(rank):
        return Attempt(tmp_path, Sharded(Tuned(1, base), rank, before), 1, rank, before).train().save()

    def resume(rank):
        resumed = Attempt(tmp_path, Sharded(Tuned(2, base), rank, after), 2, rank, after)
        expected = Sharded(Tuned(1, base), rank, after)
        return [one.tensor.equal(other.tensor) for one, other in zip(resumed.model.parts, expected.parts, strict=True)]

    saved = on_ranks(before, save)[0]
    assert (saved.bytes < LAYER // 4, verify(saved.path).problems) == (True, [])
    assert on_ranks(after, resume) == [[True] * 3] * after


def test_replicas_are_stored_once_and_a_rank_that_differs_keeps_its_own(tmp_path, on_ranks):
    def save(rank):
        attempt = Attempt(tmp_path, Tuned(1), 1, rank, 3)
        assert attempt.save(1).bytes > 3 * LAYER, "no owner has stored anything yet"
        attempt.train().model.layers[0].data[0, 0] += rank == 2
        assert LAYER < attempt.save(2).bytes < LAYER + SMALL
        return attempt.weights()

    expected = on_ranks(3, save)
    assert 3 * LAYER < stored_bytes(tmp_path) < 3 * LAYER + SMALL
    assert on_ranks(3, lambda rank: Attempt(tmp_path, Tuned(2 + rank), 2, rank, 3).weights()) == expected
