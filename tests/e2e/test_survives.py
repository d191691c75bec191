"""A rank dies, raises, stops or sleeps: the job names it, comes back, and ends with the same weights, bit for bit."""

import json
import random
import re
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = Path(__file__).resolve().parent / "scripts"
TOY = f"{SCRIPTS / 'toy.py'} --steps 30 --pause 0.05"
HYBRID = (
    f"{ROOT / 'examples/hybrid/train.py'} --layers 4 --hidden 32 --heads 2 --batch 8 --seq 64 --steps 24 --strategy"
)
CONVNET = f"{ROOT / 'examples/convnet/convnet.py'} --steps 24 --strategy"
ENDS = re.compile(r'"ending": \{')
PATIENT = "watchdog: {patience: 2s}\n"

MakeJob = Callable[..., Any]
WeightsOf = Callable[..., str]
Survive = Callable[..., Any]
Fault = tuple[str, int, int]


def durable_steps(job: Any, attempt: int) -> list[int]:
    """Steps whose checkpoints the coordinator was told to be on disk, up to this attempt."""
    events = [json.loads(line) for line in (job.run_dir / "events.jsonl").read_text().splitlines()]
    told = [one for one in events if one.get("event") == "CheckpointCommitted"]
    return [one["step"] for one in told if one["attempt"] <= attempt]


@pytest.fixture
def survive(make_job: MakeJob, weights_of: WeightsOf) -> Survive:
    """`survive(run, (kind, rank, step), ...)`: one fault per attempt, then an undisturbed run's weights. Gives the job."""

    def survived(run: str, *faults: Fault, nproc: int = 2) -> Any:
        expected = weights_of(run, nproc)
        planned = ",".join(f"{kind}:{rank}:{step}" for kind, rank, step in faults)
        job = make_job(run, fault=planned, extra=PATIENT, nproc=nproc, standby=True)
        assert job.run() == 0, job.story()
        verdict = job.verdict
        assert verdict["state"] == "SUCCEEDED"
        assert len(verdict["attempts"]) == len(faults) + 1, job.story()
        for attempt, (_, rank, step) in enumerate(faults, 1):
            incident = next(one for one in verdict["incidents"] if one["attempt"] == attempt)
            assert incident["rank"] == rank, job.story()
            assert incident["step"] == step, job.story()
            assert incident["batch"].startswith("e"), job.story()
            assert incident["because"], job.story()
            resumed = verdict["attempts"][attempt]["resumed_from"]
            if resumed["tier"] == "disk":
                # The newest save that was due may still have been on its way to the disk.
                newest = (step - 1) // 10 * 10
                assert resumed["step"] in {newest, max(0, newest - 10)}
            assert max(durable_steps(job, attempt)) <= resumed["step"] < step, "what was on disk is not passed over"
        assert job.weights() == expected, job.story()
        return job

    return survived


def test_a_sleeping_a_raising_and_a_killed_rank_are_each_reported(survive: Survive) -> None:
    job = survive(TOY, ("sleep", 1, 19), ("raise", 1, 23), ("kill", 1, 27))
    asleep, raised, killed = job.verdict["incidents"]
    check_sleeping_rank(job, asleep)
    assert raised["exception"].startswith("ValueError")
    assert "with_fault.py" in raised["where"]
    assert killed["class"] == "crash"
    assert killed["signal"] == "SIGKILL"


def check_sleeping_rank(job: Any, incident: dict[str, Any]) -> None:
    """A rank that sleeps before its all_reduce in attempt 1 is named, and ended after the patience."""
    assert incident["class"] == "hang"
    assert incident["signal"] is None, "what ended it in the end was zrun's own signal"
    assert "all_reduce" in incident["headline"], incident
    assert (incident["detected_s"] or 0) < 10
    source = (SCRIPTS / "with_fault.py").read_text().splitlines()
    asleep = 1 + next(n for n, line in enumerate(source) if "time.sleep(3600)" in line)
    assert (incident["where"] or "").startswith(f"{SCRIPTS / 'with_fault.py'}:{asleep}"), incident
    assert incident["where"] in incident["headline"]
    assert None not in incident["cost"].values(), incident["cost"]
    assert "first step" in job.zrun("incidents").stdout
    folder = job.run_dir / "incidents" / "0001"
    roll_call = (folder / "roll-call.txt").read_text()
    assert "rank 0" in roll_call
    assert "rank 1" in roll_call
    assert "all_reduce" in roll_call
    assert f"line {asleep} in trip" in (folder / "stacks" / "rank-1.txt").read_text()
    assert "toy.py" in (folder / "stacks" / "rank-0.txt").read_text()
    evidence = [p.stat().st_mtime for p in (folder / "stacks").iterdir()]
    assert max(evidence) < ended_at(job), "stacks are on disk before the first signal"


def ended_at(job: Any) -> float:
    """When zrun began to end attempt 1: the moment the coordinator left SETTLING."""
    for line in (job.run_dir / "events.jsonl").read_text().splitlines():
        event = json.loads(line)
        if ENDS.search(line):
            return datetime.fromisoformat(event["ts"]).timestamp()
    raise AssertionError(job.story())


@pytest.mark.long
def test_three_ranks_lose_one_and_end_with_the_same_weights(survive: Survive) -> None:
    incident = survive(TOY, ("kill", 2, 17), nproc=3).verdict["incidents"][0]
    assert incident["signal"] == "SIGKILL"


KINDS = ("kill", "raise", "stop", "sleep", "exit")
Triple = tuple[str, str, str, int, int]


def drawn(seed: int) -> list[Triple]:
    """20 faults by lot: the first draw in which every kind comes twice and ddp and zero3 come three times."""
    lot = random.Random(seed)
    steps = [step for step in range(3, 24) if step % 10]
    while True:
        scripts = [("hybrid", lot.choice(("ddp", "zero1", "zero2", "zero3"))) for _ in range(14)]
        scripts += [("convnet", lot.choice(("ddp", "zero3"))) for _ in range(6)]
        triples = [(*script, lot.choice(KINDS), lot.randrange(2), lot.choice(steps)) for script in scripts]
        kinds = Counter(kind for _, _, kind, _, _ in triples)
        hybrid = Counter(strategy for script, strategy, *_ in triples if script == "hybrid")
        enough = min(kinds[kind] for kind in KINDS) >= 2 and hybrid["ddp"] >= 3 and hybrid["zero3"] >= 3
        if enough and len(set(triples)) == len(triples):
            return triples


def shared_jobs(triples: list[Triple]) -> Iterator[Any]:
    """The faults of one script and strategy share a job, if their steps are far enough apart."""
    jobs: list[tuple[str, str, list[Fault]]] = []
    for script, strategy, kind, rank, step in sorted(triples, key=lambda triple: triple[-1]):
        fitting = (job for job in jobs if job[:2] == (script, strategy) and job[2][-1][2] + 2 <= step)
        if (job := next(fitting, None)) is None:
            jobs.append(job := (script, strategy, []))
        job[2].append((kind, rank, step))
    for script, strategy, faults in jobs:
        name = "-".join([script, strategy, *(f"{kind}:{rank}:{step}" for kind, rank, step in faults)])
        yield pytest.param(f"{HYBRID if script == 'hybrid' else CONVNET} {strategy}", faults, id=name)


@pytest.mark.long
@pytest.mark.parametrize(("run", "faults"), list(shared_jobs(drawn(2026))))
def test_every_strategy_and_fault_ends_with_the_same_weights(survive: Survive, run: str, faults: list[Fault]) -> None:
    survive(run, *faults)
