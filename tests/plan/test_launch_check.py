"""Warnings at launch, and the comparison of a plan with the first measured steps."""

import json
from pathlib import Path
from typing import Any

import pytest

from zrun.core.run_dir import RunFolder
from zrun.launch.start import plan_check
from zrun.plan.inputs import resolve_inputs
from zrun.plan.launch_check import check_launch, compare_with_plan, find_row, format_comparison
from zrun.plan.model_size import ModelContext, resolve_model_size
from zrun.plan.past_runs import RunHistory, Save, read_run_history
from zrun.plan.result import build_plan
from zrun.spec.job import Plan
from zrun.spec.load import load_job

BIG: dict[str, Any] = {"params": 27_000_000_000, "world": 64, "wrap": "64x400M"}
FIRST = {
    "steps": 20,
    "step_s": 0.5,
    "peak_bytes": 22 * 10**9,
    "memory": "cuda",
    "rank": 3,
    "strategy": "zero3",
    "shard_group": 64,
    "world": 64,
    "attempt": 1,
}


def planned(configured_s: float | None = None, history: RunHistory | None = None, **more: Any) -> dict[str, Any]:
    told = Plan(**(BIG | more))
    size = resolve_model_size(told, ModelContext("/", "python", {}))
    return build_plan(
        resolve_inputs(told, size.model, size.models_by_wrap, None, history or RunHistory(), configured_s)
    )


def test_a_strategy_that_does_not_fit_is_warned_of_with_one_that_does() -> None:
    found = planned(memory_bytes=80 * 10**9)
    (text,) = check_launch(found, find_row(found, "zero1"))
    assert "run out of memory: zero1 needs 168.75 GB of 80.00 GB per rank" in text
    assert text.endswith("would fit")
    assert check_launch(found, find_row(found, "zero3")) == []


def test_an_unknown_strategy_gives_only_certain_warnings() -> None:
    assert "fits only if it is sharded: ddp needs" in check_launch(planned(memory_bytes=80 * 10**9), None)[0]
    assert "no strategy fits this model into 5.00 GB per rank" in check_launch(planned(memory_bytes=5 * 10**9), None)[0]
    assert check_launch(planned(memory_bytes=900 * 10**9), None) == []
    assert check_launch(planned(), None) == []


def test_an_interval_that_loses_much_time_is_warned_of_and_one_that_does_not_is_not() -> None:
    rates: dict[str, Any] = {"storage": 20e9, "staging": 10e9}
    (text,) = check_launch(planned(configured_s=14 * 86400.0, **rates), None)
    assert text.startswith("with a checkpoint every 14d")
    assert check_launch(planned(configured_s=600.0, **rates), None) == []
    assert "takes 18s to write, but is due every 5.0s" in check_launch(planned(configured_s=5.0, **rates), None)[0]


def test_planned_and_measured_values_are_shown_side_by_side() -> None:
    found = planned(intra=450e9, inter=50e9)
    one = compare_with_plan(found, FIRST)
    assert one["choice"] == "zero3"
    assert one["peak_bytes"] == {"planned": find_row(found, "zero3", 64)["peak_bytes"], "measured": 22 * 10**9}  # type: ignore[index]
    assert one["step_s"]["planned_floor"] > 0
    assert one["remarks"] == ["the plan does not count activations"]
    text = "\n".join(format_comparison(one))
    assert "22.00 GB (rank 3), planned" in text
    assert "% more)" in text


def test_without_a_plan_the_first_steps_are_shown_alone() -> None:
    one = compare_with_plan({}, {**FIRST, "strategy": None, "memory": "process"})
    assert one["peak_bytes"]["planned"] is None
    assert "no plan to compare with" in one["remarks"]
    assert "planned" not in format_comparison(one)[1]


def test_a_model_much_smaller_than_its_process_shows_no_absurd_percentage() -> None:
    one = compare_with_plan({}, FIRST)
    one["peak_bytes"] = {"planned": 162, "measured": 84_000_000}
    assert format_comparison(one)[1] == "peak memory of a rank: 0.084 GB (rank 3)"


def test_the_group_that_is_meant_is_found_among_several() -> None:
    found = planned()
    assert find_row(found, "hsdp", 8)["shard_group"] == 8  # type: ignore[index]
    assert find_row(found, "hsdp")["shard_group"] == 32  # type: ignore[index]
    assert find_row(found, "own") is None


def test_saves_of_this_installation_give_storage_staging_interval_and_ettr(tmp_path: Path) -> None:
    saves = [{"tier": "disk", "bytes": 40 * 10**9, "seconds": 4.0, "blocked_s": 0.5} for _ in range(3)]
    small = [{"tier": "disk", "bytes": 10**6, "seconds": 4.0, "blocked_s": 0.5} for _ in range(9)]
    incidents = [{"detected_s": 2.0, "recovered_s": 10.0}] * 3
    path = tmp_path / "verdict.json"
    path.write_text(json.dumps({"checkpoints": small + saves, "incidents": incidents, "measured": {"world": 8}}))
    history = read_run_history([path])
    found = planned(history=history)
    assert found["checkpoint"]["save_s"] == pytest.approx(37.8)
    assert found["ettr"]["stall_s"] == pytest.approx(378 / 64 / 10)
    assert (found["ettr"]["detection_s"], found["ettr"]["restart_s"]) == (2.0, pytest.approx(47.8))
    assert "3 saves of up to 40 GB by this installation" in found["origins"]["storage"]
    assert planned(history=history, storage=1e9)["checkpoint"]["save_s"] == 378


def test_small_saves_say_nothing_about_a_large_state() -> None:
    few = RunHistory(saves=(Save(10**6, 0.02, 0.001, 2),) * 5)
    assert few.estimate_save_rates(378e9) is None
    assert few.estimate_save_rates(10**8) is not None
    assert RunHistory(saves=(Save(10**9, 1.0, 0.0, 1),) * 2).estimate_save_rates(1e9) is None


def test_a_launch_does_not_wait_for_a_model_that_is_never_built(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "python").write_text("#!/bin/sh\nexec sleep 600\n")
    (tmp_path / "python").chmod(0o755)
    file = tmp_path / "job.yaml"
    file.write_text("name: toy\nrun: t.py\nnproc_per_node: 2\npython: ./python\nplan: {model: 'train:build'}\n")
    monkeypatch.setattr(plan_check, "_MODEL_WITHIN_S", 0.1)
    plan_check.check_plan(load_job(file), RunFolder(tmp_path / "runs" / "toy-0000aa"), here=True)
    assert "could not plan the job: building train:build" in capsys.readouterr().err
