"""The tensors in the files of two runs are compared, and no code from those files runs."""

import collections
import hashlib
import os
import types
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from tests.drill.builders import plain, ran

from zrun.drill.runs import RunResult
from zrun.drill.saved_files import SavedFiles, compare_files
from zrun.drill.tensor_digests import digest_tensors


def as_module(value):
    model = torch.nn.Linear(3, 2, bias=False)
    model.weight.data = value
    return model


WRITERS = {
    "dict.pt": (lambda value, path: torch.save({"ema": [collections.OrderedDict(w=value)]}, path), "ema/0/w"),
    "bare.pt": (torch.save, ""),
    "view.pt": (lambda value, path: torch.save({"w": torch.cat([torch.rand(2, 3), value])[2:].T}, path), "w"),
    "half.pt": (lambda value, path: torch.save({"w": value.bfloat16()}, path), "w"),
    "module.pt": (lambda value, path: torch.save(as_module(value), path), "_parameters/weight"),
    "object.pt": (lambda value, path: torch.save(types.SimpleNamespace(a=collections.deque([value])), path), "a/0"),
    "default.pt": (lambda value, path: torch.save(collections.defaultdict(list, w=value), path), "w"),
    "model.safetensors": (lambda value, path: safetensors.torch.save_file({"w": value}, path), "w"),
    "array.npy": (lambda value, path: np.save(path, value.numpy()), ""),
    "arrays.npz": (lambda value, path: np.savez_compressed(path, w=value.numpy()), "w"),
}


@pytest.mark.parametrize("file", WRITERS)
def test_a_digest_depends_on_the_tensors_values_alone(tmp_path, file):
    write, name = WRITERS[file]
    found = []
    for last in (1.0, 1.0, 2.0):
        write(torch.tensor([[0, 1, 2], [3, 4, last]]), tmp_path / file)
        found.append(digest_tensors(tmp_path / file))
    assert list(found[0]) == [name]
    assert found[0] == found[1] != found[2]


def test_a_function_that_a_pickle_names_is_not_called(tmp_path):
    class Makes:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    torch.save({"object": Makes(), "w": torch.ones(2), "generator": torch.get_rng_state()}, tmp_path / "last.pt")
    assert list(digest_tensors(tmp_path / "last.pt")) == ["w"]
    assert not (tmp_path / "made").exists()


@pytest.mark.parametrize("protocol", [2, 4, 5])
def test_the_tensors_of_a_whole_checkpoint_are_found_in_each_protocol(tmp_path, protocol):
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.randn(2, 3)).sum().backward()
    optimizer.step()
    other = {"tags": {"a"}, "path": tmp_path, "big": 2**80, "raw": b"x", "type": torch.float16, "model": model}
    saved = {"weights": model.state_dict(), "optimizer": optimizer.state_dict(), "other": other}
    torch.save(saved, tmp_path / "last.pt", pickle_protocol=protocol)
    digests = digest_tensors(tmp_path / "last.pt")
    for name, tensor in model.state_dict().items():
        assert digests[f"weights/{name}"] == hashlib.sha256(tensor.numpy().tobytes()).hexdigest()[:16]
    assert "optimizer/state/0/exp_avg" in digests
    assert digests["other/model/_modules/0/_parameters/weight"] == digests["weights/0.weight"]


def test_a_cut_off_file_and_a_text_have_no_digests(tmp_path):
    torch.save(torch.ones(99), tmp_path / "cut.pt")
    os.truncate(tmp_path / "cut.pt", 500)
    (tmp_path / "log.txt").write_text("loss 1.0")
    assert [digest_tensors(path) for path in tmp_path.iterdir()] == [None, None]


def test_a_series_of_archives_is_not_taken_for_its_last(tmp_path):
    with (tmp_path / "__0_0.distcp").open("wb") as file:
        torch.save(torch.ones(2), file)
        torch.save(torch.zeros(2), file)
    assert digest_tensors(tmp_path / "__0_0.distcp") is None


@pytest.fixture
def saved(tmp_path, monkeypatch):
    """`saved(ema=(value, step))` is a run that has left ema.pt, written after that step."""

    def saved(**files):
        aside = tmp_path / str(len(list(tmp_path.iterdir())))
        (here := aside / Path.cwd().relative_to("/")).mkdir(parents=True)
        entries = []
        for name, (value, step) in files.items():
            torch.save({"w": torch.tensor(value)}, here / f"{name}.pt")
            written = {"event": "written", "path": str(Path.cwd() / f"{name}.pt"), "save": [1, step], "kind": 2}
            entries.append(written | {"attempt": 1, "rank": 0, "setup": False})
        monkeypatch.setattr(RunResult, "ledger", lambda _: entries)
        return SavedFiles(ran(plain((1, 9))), aside)

    return saved


def test_a_file_that_differs_is_named_with_its_tensors(saved):
    found = compare_files(saved(ema=(1, 9), last=(1, 9)), saved(ema=(2, 9), last=(1, 9)))
    assert (found.compared_count, list(map(str, found.differences))) == (2, ["the tensors in ema.pt (w)"])


def test_files_of_one_run_or_of_different_steps_are_left_out(saved):
    found = compare_files(saved(last=(1, 5)), saved(last=(2, 7), extra=(1, 7)))
    assert (found.outcome, found.left_out) == ("not looked at", ["extra.pt", "last.pt"])


def test_a_file_that_differs_without_any_fault_is_left_out(saved):
    found = compare_files(*(saved(times=(number, 9), last=(1, 9)) for number in range(3)))
    assert (found.outcome, found.left_out) == ("equal", ["times.pt"])
