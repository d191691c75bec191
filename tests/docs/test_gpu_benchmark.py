"""benchmarks/gpu derives the right figures from a job's events."""

import json

import pytest
from benchmarks.gpu import report
from benchmarks.gpu.__main__ import main
from benchmarks.gpu.stacks import describe_stacks
from benchmarks.gpu.timeline import Timeline

LAUNCH = {"kind": "launch", "at": 0, "settings": {"tiny": False, "device": "cuda"}}
STATE_BYTES = 10**10


def train(attempt, began_at, steps, *, saved=(), cost_s=0.0, latency_s=0.5):
    """Steps take 1 s, and the one after a saved step takes `cost_s` more."""
    events = [{"kind": "main", "at": began_at}]
    now = began_at
    for step in steps:
        now += 1 + cost_s * (step - 1 in saved)
        events.append({"kind": "step", "at": now, "step": step})
        if step in saved:
            events.append({"kind": "valid", "at": now + latency_s, "step": step, "bytes": STATE_BYTES})
    return [event | {"attempt": attempt} for event in events]


def killed_job(last_step, saved, **saves):
    """The restart takes 4 s, including its first step."""
    first = train(1, 0, range(1, last_step + 1), saved=saved, **saves)
    kill = {"kind": "kill", "at": first[-1]["at"] + 0.5, "attempt": 1}
    return [LAUNCH, *first, kill, *train(2, kill["at"] + 3, range(max(saved) + 1, last_step + 30))]


def store(folder, events):
    folder.mkdir(parents=True)
    (folder / "events.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in events) + '{"kind": "st')


def test_a_kill_is_timed_until_the_first_new_step():
    (restart,) = Timeline(killed_job(13, [10])).restarts()
    assert (restart.restart_s, restart.repeated_steps, restart.recovery_s) == (4, 3, 7)


@pytest.mark.parametrize("latency_s", [0.5, 3.5])
def test_a_snapshot_protects_the_job_only_once_it_is_valid(latency_s):
    figures = report.ZrunFigures(Timeline(killed_job(106, range(10, 101, 10), latency_s=latency_s)))
    assert figures.lost_s == pytest.approx(4.5 + latency_s)
    assert figures.recovery_s == pytest.approx(8.5 + latency_s)


def test_the_steady_state_includes_each_snapshots_cost_once():
    figures = report.ZrunFigures(Timeline(killed_job(106, range(10, 101, 10), cost_s=0.2)))
    assert figures.cost_s == pytest.approx(0.2)
    assert figures.steady_step_s == pytest.approx(1.02)


@pytest.mark.parametrize(("cost_s", "interval_s"), [(0.2, 40), (0.01, 8), (-0.01, 8)])
def test_the_baselines_interval_is_at_least_its_write(cost_s, interval_s):
    allocating = {"kind": "allocating", "at": 10, "attempt": 1}
    figures = report.BaselineFigures(Timeline([allocating, *killed_job(50, [20, 40], cost_s=cost_s, latency_s=8)]))
    assert figures.interval_s == pytest.approx(interval_s)
    assert figures.recovery_s == pytest.approx(4 + 8 + interval_s / 2 - 0.5)


def test_the_report_combines_runs_and_leaves_open_what_they_lack(tmp_path, capsys):
    store(tmp_path / "first" / "trainer", killed_job(106, [50]))
    store(
        tmp_path / "first" / "link",
        [LAUNCH, {"kind": "rate", "name": "to the device, pinned", "bytes": 3 * STATE_BYTES, "seconds": 1}],
    )
    store(tmp_path / "second" / "trainer", killed_job(106, range(10, 101, 10)))
    restore = {"event": "AttemptStarted", "attempt": 2, "resumed_step": 100, "resumed_tier": "memory", "restore_s": 0.5}
    store(tmp_path / "second" / "trainer" / "run", [restore])
    store(tmp_path / "second" / "large", [LAUNCH])

    assert main(["--report", str(tmp_path / "first"), str(tmp_path / "second")]) == 0
    lines = [line.strip("|").split("|") for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    rows = {name.strip(): [cell.strip() for cell in cells] for name, *cells in lines}
    assert rows["From the first step to the first snapshot"] == ["9.50 s", "-", "-", "20 s", "met"]
    assert rows["The same after a restart"] == ["none", "-", "-", "20 s", "missed"]
    assert rows["A restore, beside the link"] == ["20.00 GB/s", "30.00 GB/s", "0.667", "a ratio of 0.5", "met"]
    assert rows["From a kill until past the furthest step"][-1] == "not measured"
    assert rows["A 7B job's first snapshot"][-1] == "not measured"


def test_a_call_that_delays_the_sampler_gets_that_time():
    stacks = [(1, ["main", "train", "load"]), (4, ["main", "train", "copy"]), (5, ["main", "train", "load"])]
    samples = [{"kind": "stack", "attempt": 2, "at": at, "frames": frames} for at, frames in stacks]
    lines = describe_stacks(Timeline([{"kind": "main", "attempt": 2, "at": 0}, *samples]), 2)
    assert [" ".join(line.split()) for line in lines] == [
        "5.00 s from 0.00 s main ... train",
        "2.00 s from 0.00 s load",
        "3.00 s from 1.00 s copy",
    ]
