"""Jobs that resume with another global batch, judged by the sample ids and the rates that their script has logged."""

import json
import re
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest
from tests.e2e.conftest import make_job
from tests.e2e.two_agents.conftest import make_cluster

__all__ = ["make_cluster", "make_job"]

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("scripts") / "resized.py"
DEFAULTS = {"samples": 103, "data": "list", "batch": 2, "accumulation": 1, "workers": 0, "max_steps": -1}
ALL = 1000


def play(make_job, source, attempts, **settings):
    """Each attempt is its ranks, its batch size, and the steps after which it is killed."""
    settings = DEFAULTS | settings | {"save_steps": ALL if source == "state" else 2}
    library = settings["loop"].replace("trainer", "transformers")  # as an argument, it is imported before the fork
    job = make_job(f"{SCRIPT} {library}", memory="1 steps" if source == "state" else "'off'", every=ALL)
    (job.folder / "kill").touch()
    for number, (ranks, batch, steps) in enumerate(attempts):
        (job.folder / "attempt.json").write_text(json.dumps(settings | {"batch": batch, "steps": steps}))
        arguments = ["--set", f"nproc_per_node={ranks}", "--set", "restart.max_restarts=0"]
        if number:
            arguments.append("--resume")
        assert (job.run(*arguments) == 0) == (steps == ALL), job.story()
    assert job.verdict["attempt"] == len(attempts)
    return job


def read_steps(job):
    """Return the ids and the rate of each step that the final weights have come from."""
    steps = []
    for attempt in range(1, job.verdict["attempt"] + 1):
        logged = {}
        for path in job.folder.glob(f"batches-{attempt}-*.jsonl"):
            for line in map(json.loads, path.read_text().splitlines()):
                logged.setdefault(line["step"], ([], line["rate"]))[0].extend(line["ids"])
        assert len(steps) - 2 < min(logged) <= len(steps) + 1, "the attempt has lost a save"
        steps[min(logged) - 1 :] = logged.values()
    return steps


def check_rates(steps):
    """After any warm-up, the rate falls in a nearly straight line, which ends with the training."""
    rates = [rate for _, rate in steps[3:]] + [0.0]
    declines = [before - after for before, after in pairwise(rates)]
    assert 0 < min(declines) <= max(declines) < 2 * rates[0] / len(declines), rates


def other_risks(job):
    """Check that the resumes have listed the edits that `play` has made, and return the unexpected risks."""
    edit = f"{job.folder / 'attempt.json'} was edited since the previous attempt"
    risks = [risk["what"] for risk in job.verdict["resume_risks"]]
    assert edit in risks
    return [risk for risk in risks if risk != edit and "checkpoint lacks" not in risk]


THERE_AND_BACK = [(2, 2, 4), (3, 2, 3), (3, 2, 2), (2, 2, ALL)]
JOBS = {
    "trainer": ("state", THERE_AND_BACK, {"accumulation": 2, "workers": 1}),
    "trainer-checkpoint": ("checkpoint", THERE_AND_BACK, {}),
    "trainer-batch": ("checkpoint", [(2, 2, 45), (2, 3, ALL)], {"max_steps": "scaled"}),
    "trainer-stream": ("state", THERE_AND_BACK, {"data": "stream", "samples": 96, "workers": 2, "max_steps": "scaled"}),
    "trainer-late": ("state", [(2, 2, 45), (3, 2, ALL)], {"data": "sampler"}),
    "lightning": ("state", THERE_AND_BACK, {"workers": 1}),
    "lightning-checkpoint": ("checkpoint", THERE_AND_BACK, {"accumulation": 2, "workers": 1}),
    "lightning-late": ("checkpoint", [(2, 2, 45), (2, 3, ALL)], {"max_steps": "scaled", "workers": 1}),
    "lightning-epoch-end": ("checkpoint", [(3, 2, 18), (2, 2, ALL)], {}),
    "session": ("state", THERE_AND_BACK, {"workers": 1}),
    "session-late": ("state", [(2, 2, 45), (2, 3, 2), (3, 2, ALL)], {"max_steps": "scaled"}),
}


@pytest.mark.parametrize("name", JOBS)
def test_each_sample_is_trained_once_in_each_epoch(make_job, name):
    source, attempts, settings = JOBS[name]
    settings = DEFAULTS | settings
    job = play(make_job, source, attempts, loop=name.partition("-")[0], **settings)
    steps = read_steps(job)
    sizes = [ranks * batch * settings["accumulation"] for ranks, batch, _ in attempts]
    changes = [[old, new] if old != new else [] for old, new in pairwise(sizes)]

    # Each resize may add less than its global batch. Other ranks pad differently even if that stays the same.
    resizes = [new for old, new in pairwise(attempts) if old[:2] != new[:2]]
    most_repeats = sum(ranks * batch * settings["accumulation"] - 1 for ranks, batch, _ in resizes)

    remaining_steps = iter(steps)
    for _ in range(2):
        epoch = Counter()
        while len(epoch) < settings["samples"]:
            ids, _ = next(remaining_steps, (None, None))
            assert ids, f"samples were omitted: {steps}"
            epoch.update(ids)
        assert epoch.total() - len(epoch) <= most_repeats
    assert list(remaining_steps) == []

    check_rates(steps)
    assert other_risks(job) == []
    assert [attempt["global_batches"] for attempt in job.verdict["attempts"][1:]] == changes
    assert f"the global batch changes from {sizes[0]} to {sizes[1]} samples" in job.output(2)
    assert f"global batch {sizes[1]} instead of {sizes[0]}" in job.output()
    assert "extra:" not in job.output(2)
    if name.startswith("trainer"):
        assert [path.name for path in job.folder.glob("output/checkpoint-*")] == [f"checkpoint-{len(steps)}"]


@pytest.mark.parametrize(("source", "data"), [("state", "stream"), ("checkpoint", "stream"), ("state", "list")])
def test_a_fixed_max_steps_stays_the_last_step(make_job, source, data):
    """The 14 steps stand for 21 of the new size, which is beyond max_steps."""
    job = play(make_job, source, [(3, 2, 14), (2, 2, ALL)], loop="trainer", data=data, samples=96, max_steps=20)
    steps = read_steps(job)
    assert len(steps) == 20
    assert sorted(sample for ids, _ in steps[:17] for sample in ids) == list(range(96))
    check_rates(steps)
    assert other_risks(job) == []


def test_a_stream_that_the_script_splits_is_reported(make_job):
    job = play(
        make_job, "state", [(2, 2, 6), (3, 2, ALL)], loop="session", data="split", samples=96, max_steps="scaled"
    )
    steps = read_steps(job)
    (risk,) = other_risks(job)
    epoch = [sample for ids, _ in steps[:-16] for sample in ids]
    assert len(epoch) == 96
    assert 0 < 96 - len(set(epoch)) <= int(re.search(r"may repeat up to (\d+) samples", risk)[1]) == 24
    check_rates(steps)


def test_an_elastic_job_with_such_a_stream_waits_for_its_node(make_cluster):
    cluster = make_cluster()
    for node in "ab":
        cluster.start_agent(node)
    job = cluster.job("")
    settings = DEFAULTS | {"loop": "session", "data": "split", "samples": 96, "max_steps": "scaled"}
    (job.folder / "attempt.json").write_text(json.dumps(settings | {"steps": 6}))
    (job.folder / "job.yaml").write_text(
        f"name: toy\nnodes: '1:2'\nnproc_per_node: 1\nrun: {SCRIPT}\n"
        "checkpoint: {every: 5 steps, memory_every: 'off'}\nplacement: {gather: 60s}\n"
    )
    job.start("--allow-changed", "code")  # the test edits the settings before the restart
    job.until("the pause", (job.folder / "paused").exists, 200)
    job.until("a known save", lambda: (job.status()["resume_point"] or {}).get("step") == 5)

    (job.folder / "attempt.json").write_text(json.dumps(settings | {"steps": ALL}))
    cluster.kill("b")
    job.until("the wait", lambda: "each rank reads its own stream" in job.status()["reason"], 100)
    cluster.start_agent("c")
    assert job.finish() == 0, job.story()
    assert sorted(sample for ids, _ in read_steps(job) for sample in ids) == sorted([*range(96)] * 2)
