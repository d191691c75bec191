"""Rendering of the `zrun top` screen."""

import io
from base64 import b64encode
from typing import Any

import pytest
from rich.console import Console

from zrun.cli.main import main
from zrun.cli.output.top import CELLS, render_screen
from zrun.coordinator.api.responses import DashboardState
from zrun.decisions.views.decoding import decode
from zrun.decisions.views.rank_grid import Cell


def told(cells: list[int], **now: Any) -> dict[str, Any]:
    rows = [
        {
            "rank": rank,
            "node": "n0",
            "phase": "step",
            "state": "alive",
            "step": 120,
            "collective": None,
            "in_loader": False,
            "wait_share": 0.2,
            "cpu": 1.0,
            "age_s": 0.1,
        }
        for rank in range(len(cells))
    ]
    incident = {
        "id": 1,
        "headline": "rank 1: killed by SIGKILL (step 61)",
        "suspicion": False,
        "open": False,
        "detected_s": 0.03,
        "recovered_s": 0.36,
        "steps_lost": 0,
        "resolution": "attempt 2 resumed at step 60",
        "decision": "",
    }
    return {
        "story": {"name": "gpt2", "incidents": [incident]},
        "now": {
            "job": "gpt2-7f3a91",
            "state": "RUNNING",
            "reason": "attempt 2 resumed at step 60 from memory",
            "step": 120,
            "total_steps": 2000,
            "step_s": 0.05,
            "steps_per_s": 2.0,
            "goodput": 0.97,
            "metrics": {"loss": 2.25},
            "stragglers": [],
            "rows": rows if len(rows) <= 16 else [],
            "ranks": {
                "states": b64encode(bytes(cells)).decode(),
                "seats": [[0, 8, len(cells) // 8]],
                "unwell": [{"rank": at, "cell": cell} for at, cell in enumerate(cells) if cell >= Cell.STOPPED],
            },
            **now,
        },
    }


def drawn(value: dict[str, Any], width: int = 100, height: int = 40, **more: Any) -> str:
    console = Console(file=io.StringIO(), width=width, height=height)
    console.print(render_screen(decode(DashboardState, value), width, height, **more))
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def test_the_screen_shows_the_cause_its_cost_and_every_rank() -> None:
    shown = drawn(told([Cell.STEP, Cell.STEP]))
    for text in (
        "RUNNING",
        "step 120 of 2,000",
        "97.0% of the time in training",
        "2 steps/s · ETA 15m 40s",
        "loss 2.25",
        "rank 1: killed by SIGKILL",
        "recovered in 0.4s",
    ):
        assert text in shown
    assert len([line for line in shown.splitlines() if line.strip().startswith(("0 ", "1 "))]) == 2


def test_10000_ranks_fit_on_a_screen_and_the_one_that_hangs_is_named() -> None:
    cells: list[int] = [Cell.STEP] * 10_000
    cells[4711] = Cell.SUSPECT
    shown = drawn(told(cells))
    assert "unhealthy: 4711" in shown
    assert "/" in shown
    assert len(shown.splitlines()) <= 40


def test_silence_is_shown_and_every_state_has_a_symbol() -> None:
    assert "no update for 5.0s" in drawn(told([Cell.STEP]), silent_s=5.0)
    assert len(CELLS) == len(Cell)


def test_where_there_is_no_terminal_it_is_printed_once(
    make_run: Any, coordinator: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = make_run("gpt2-7f3a91")
    fake = coordinator(folder)
    fake.answers["/api/jobs/gpt2-7f3a91/page"] = told([Cell.STEP, Cell.FAILED])
    assert main(["top", "gpt2"]) == 0
    assert "✕ 1 failed" in capsys.readouterr().out
    fake.finish("SUCCEEDED")
    assert main(["top", "gpt2"]) == 0
    assert "SUCCEEDED" in capsys.readouterr().out
