"""Where a model's size comes from: files on disk, an earlier attempt, and a callable on the meta device."""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file

from zrun.core.errors import UsageError, ZrunError
from zrun.formats.checkpoint.manifest import Manifest, TensorEntry
from zrun.plan.model_files import from_latest_checkpoint, from_path
from zrun.plan.model_size import ModelContext, resolve_model_size
from zrun.plan.past_runs import read_run_history
from zrun.plan.subprocesses import run
from zrun.spec.job import Plan

HERE = Path(__file__).parent


def tensors(layers: int) -> dict[str, Any]:
    found = {f"model.layers.{n}.weight": np.zeros((4, 3), np.float32) for n in range(layers)}
    return found | {"model.embed.weight": np.zeros((10, 3), np.float16), "model.steps": np.zeros(1, np.int64)}


def place(folder: Path, *checkpoints: Path) -> ModelContext:
    return ModelContext(str(folder), sys.executable, dict(os.environ), checkpoints)


def test_a_safetensors_file_gives_parameters_and_layers_in_order(tmp_path: Path) -> None:
    save_file(tensors(12), tmp_path / "model.safetensors")
    found = from_path(tmp_path / "model.safetensors")
    assert (found.params, found.unit_sizes) == (12 * 12 + 30, (12,) * 12)


def test_an_index_and_a_folder_are_read_through_all_their_files(tmp_path: Path) -> None:
    every = tensors(4)
    names = sorted(every)
    for number, part in enumerate((names[:3], names[3:])):
        save_file({name: every[name] for name in part}, tmp_path / f"model-{number}.safetensors")
    weights = {
        name: f"model-{number}.safetensors" for number, part in enumerate((names[:3], names[3:])) for name in part
    }
    index = tmp_path / "model.safetensors.index.json"
    index.write_text(json.dumps({"metadata": {"total_size": 1}, "weight_map": weights}))
    assert from_path(index).params == from_path(tmp_path).params == 4 * 12 + 30


def test_an_index_without_its_files_counts_only_if_it_says_the_parameters(tmp_path: Path) -> None:
    index = tmp_path / "model.safetensors.index.json"
    index.write_text(json.dumps({"metadata": {"total_size": 54}, "weight_map": {"a": "gone.safetensors"}}))
    with pytest.raises(UsageError, match=r"gone\.safetensors") as caught:
        from_path(index)
    assert "--params" in caught.value.hint
    index.write_text(json.dumps({"metadata": {"total_parameters": 27}, "weight_map": {"a": "gone.safetensors"}}))
    assert from_path(index).params == 27


@pytest.mark.parametrize("text", ["", "{}", "[]", "\x00" * 40, "x" * 40])
def test_an_invalid_safetensors_file_is_refused_with_a_hint(tmp_path: Path, text: str) -> None:
    for name in ("model.safetensors", "model.safetensors.index.json"):
        file = tmp_path / name
        file.write_text(text)
        with pytest.raises(UsageError):
            from_path(file)
    with pytest.raises(UsageError):
        from_path(tmp_path / "nothing")


def checkpoint(folder: Path) -> Path:
    """Of a model of 22 parameters."""
    entries = {
        "model/blocks.0.weight": TensorEntry("F32", [4, 3], []),
        "model/head": TensorEntry("BF16", [10], []),
        "optimizer/blocks.0.weight/exp_avg": TensorEntry("F32", [4, 3], []),
        "model/count": TensorEntry("I64", [1], []),
    }
    made = Manifest("toy-1", "toy", 1, 7, None, 2, "ddp", "2026-01-01T00:00:00Z", [], entries, {})
    folder.mkdir(parents=True)
    (folder / "manifest.json").write_text(made.to_json())
    return folder


def test_a_checkpoint_that_is_named_counts_whole_and_without_its_optimizer(tmp_path: Path) -> None:
    folder = checkpoint(tmp_path / "step-000007")
    for rank in range(2):
        part = {"model/blocks.0.weight": np.zeros((2, 3), np.float32), "optimizer/w/exp_avg": np.zeros(99, np.float32)}
        save_file(part, folder / f"rank-{rank}.safetensors")
    assert from_path(folder).params == from_path(folder / "rank-0.safetensors").params == 22


def test_what_was_exported_from_a_checkpoint_counts_without_its_optimizer(tmp_path: Path) -> None:
    for part in ("model", "optimizer"):
        save_file({f"{part}/layers.0.weight": np.zeros((4, 3), np.float32)}, tmp_path / f"{part}.safetensors")
    found = from_path(tmp_path)
    assert (found.params, found.unit_sizes) == (12, (12,))


def test_an_earlier_attempt_gives_the_size_of_the_model(tmp_path: Path) -> None:
    checkpoint(tmp_path / "checkpoints" / "step-000007")
    found = resolve_model_size(Plan(), place(tmp_path, tmp_path / "none", tmp_path / "checkpoints"))
    assert (found.model.params, [one.params for one in found.model.wrap_units]) == (22, [12])
    assert from_latest_checkpoint(tmp_path / "none") is None


def test_a_missing_model_size_lists_every_way_to_give_it(tmp_path: Path) -> None:
    with pytest.raises(UsageError) as caught:
        resolve_model_size(Plan(), place(tmp_path))
    assert all(word in caught.value.hint for word in ("--params", "MODULE:CALLABLE", "safetensors", "checkpoint"))


@pytest.mark.parametrize(
    "told",
    [Plan(params=1, model="a:b"), Plan(params=1, loss="a:b"), Plan(params=10, wrap="layer"), Plan(params=1, frozen=2)],
)
def test_contradictory_sizes_are_refused(tmp_path: Path, told: Plan) -> None:
    with pytest.raises(UsageError):
        resolve_model_size(told, place(tmp_path))


def test_layers_alone_make_even_units_beside_the_embedding(tmp_path: Path) -> None:
    found = resolve_model_size(Plan(params=1000, layers=9, vocabulary=10, hidden=10), place(tmp_path)).model
    assert [one.params for one in found.wrap_units] == [100] * 9
    assert found.root_unit.params == 100


@pytest.mark.long
@pytest.mark.e2e
def test_a_callable_is_built_without_memory_and_its_forward_is_counted() -> None:
    told = Plan(model="hybrid_model:build", loss="hybrid_model:loss", wrap="superblock")
    found = resolve_model_size(told, place(HERE))
    assert (found.model.params, found.model.trainable_params) == (5_868_464, 5_868_464)
    assert {name: len(one.wrap_units) for name, one in found.models_by_wrap.items()} == {"superblock": 2, "layer": 8}
    assert found.model.wrap_units[0].params == sum(one.params for one in found.models_by_wrap["layer"].wrap_units[:4])
    assert found.model.root_unit.params == 256 * 256 + 256  # the tied embedding once, and the last norm
    assert found.traced_activations is not None
    # The residual stream alone: its input to each of 16 norms and what each norm makes of it, in fp32.
    assert found.traced_activations.per_sample > 2 * 16 * 64 * 256 * 4
    assert found.traced_activations.source == "counted"


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize(
    ("model", "says"), [("hybrid_model:not_a_module", "returned str, not a torch.nn.Module"), ("nowhere:x", "nowhere")]
)
def test_a_callable_that_cannot_be_built_shows_its_own_error(model: str, says: str) -> None:
    with pytest.raises(UsageError, match="exit code 1") as caught:
        resolve_model_size(Plan(model=model), place(HERE))
    assert says in str(caught.value)
    assert str(HERE) in caught.value.hint


def test_a_program_leaves_no_process_behind(tmp_path: Path) -> None:
    body = (
        "import json, os, subprocess, sys, time\n"
        "left = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(600)'])\n"
        "open(sys.argv[1], 'w').write(json.dumps(left.pid))\n"
    )
    pid = run([sys.executable, "-c", body], str(tmp_path), dict(os.environ), "a program", "")
    deadline = time.monotonic() + 60
    while alive(pid):
        assert time.monotonic() < deadline


def test_a_script_that_exits_on_import_is_reported(tmp_path: Path) -> None:
    body = "import sys; print('usage: train.py'); sys.exit(0)"
    with pytest.raises(UsageError, match="exit code 0") as caught:
        run([sys.executable, "-c", body], str(tmp_path), dict(os.environ), "building train:build", "a way out")
    assert "usage: train.py" in str(caught.value)
    assert caught.value.hint == "a way out"


FAILED_RANK = (
    """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "train.py", line 7, in loss
[rank0]: ValueError: 3 samples, and not 4
W1222 03:47:33.123000 71 torch/distributed/elastic/multiprocessing/api.py:1010] Sending process 73 closing signal SIGTERM
E1222 03:47:33.321000 71 torch/distributed/elastic/multiprocessing/api.py:984] failed (exitcode: 1) local_rank: 0
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
"""
    + "  no reason here\n" * 20
)


def test_a_failed_ranks_error_is_shown_instead_of_torchruns(tmp_path: Path) -> None:
    body = f"import sys; print({FAILED_RANK!r}); sys.exit(1)"
    with pytest.raises(UsageError, match="3 samples, and not 4") as caught:
        run([sys.executable, "-c", body], str(tmp_path), dict(os.environ), "the trial of wraps", "")
    assert "no reason here" not in str(caught.value)


def test_a_program_that_does_not_end_is_ended_where_its_time_is_over(tmp_path: Path) -> None:
    (tmp_path / "python").write_text("#!/bin/sh\nexec sleep 600\n")
    (tmp_path / "python").chmod(0o755)
    slow = ModelContext(str(tmp_path), str(tmp_path / "python"), dict(os.environ), timeout_s=0.1)
    with pytest.raises(ZrunError, match="did not finish within"):
        resolve_model_size(Plan(model="train:build"), slow)


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_incidents_give_medians_once_there_are_three(tmp_path: Path) -> None:
    def verdict(name: str, *times: tuple[float | None, float | None]) -> Path:
        path = tmp_path / name
        path.write_text(json.dumps({"incidents": [{"detected_s": a, "recovered_s": b} for a, b in times]}))
        return path

    few = verdict("a", (0.1, 4.0), (0.2, None))
    assert read_run_history([few, tmp_path / "none"]).detection_s is None
    broken = tmp_path / "broken"
    broken.write_text('{"incidents": 3}')
    found = read_run_history([few, broken, verdict("b", (3.0, 5.0), (9.0, 40.0))])
    assert (found.incident_count, found.restart_s) == (4, 5.0)
    assert found.detection_s == pytest.approx(1.6)
