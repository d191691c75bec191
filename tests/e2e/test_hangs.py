"""Jobs that get stuck, each in another way: who is named, as what, on which grounds, and what is done."""

import json
import re
import signal
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from tests.e2e.conftest import SCRIPTS, Job
from tests.support.e2e.script_lines import line_of

MakeJob = Callable[..., Job]
PATIENT = "watchdog: {patience: 2s}\n"
RETRY = "policy: on-failure"
"""Ranks that disagree are otherwise not restarted from step 1."""


@dataclass(frozen=True)
class Stuck:
    """One way; `says` is in the incident's headline, `because` in one of its reasons.

    `{next}` stands for torch's number of the collective that follows the fault.
    """

    script: str
    ranks: list[int]
    kind: str
    says: str
    because: str = ""
    fault: str = "hang"
    nproc: int = 2
    memory: str = "auto"


WAYS = [
    Stuck("stuck.py gil 1 25", [1], "gil-held", "rank 1 missing (phase step, step 25", "holds the GIL"),
    Stuck(
        "mesh.py crossed 25",
        [0, 1],
        "deadlock",
        "wait for each other across groups",
        "rank 0 is in all_reduce #25 of group 1 and waits for rank 1",
        nproc=4,
    ),
    Stuck("mesh.py late 25", [3], "not-arrived", "rank 3 missing", "no CPU used", nproc=4),
    Stuck("mesh.py kinds 25", [0, 1], "mismatched", "; rank 1 in broadcast at ", nproc=4),
    Stuck("stuck.py sleep 1 25", [1], "not-arrived", "1 of 2 ranks in all_reduce #{next}; rank 1 missing"),
    Stuck("stuck.py spin 0 25", [0], "not-arrived", "busy with"),
    Stuck("stuck.py stop 1 25", [1], "stopped", "rank 1 stopped by a signal"),
    Stuck("stuck.py loader 0 25", [0, 1], "all-in-loader", "all 2 ranks in the data loader"),
    Stuck("stuck.py one-loader 1 25", [1], "in-loader", "in its data loader"),
    Stuck("stuck.py early 1 25", [1], "early", "; rank 1 exited with code 0", fault="crash"),
    Stuck("stuck.py missing 1 25", [0, 1], "mismatched", "; rank 1 in barrier at "),
    Stuck(
        "stuck.py extra 1 25",
        [1],
        "mismatched",
        "; rank 1 in all_reduce at ",
        memory="5 steps",
    ),
]


@pytest.mark.long
@pytest.mark.parametrize(
    "stuck", WAYS, ids=lambda stuck: stuck.script.removesuffix(" 25").replace(".py ", "-").replace(" ", "-")
)
def test_a_stuck_job_is_named_ended_and_brought_to_its_end(make_job: MakeJob, stuck: Stuck) -> None:
    job = make_job(str(SCRIPTS / stuck.script), nproc=stuck.nproc, extra=PATIENT, restart=RETRY, memory=stuck.memory)
    assert job.run() == 0, job.story()
    [incident] = job.verdict["incidents"]
    [told] = (job.run_dir / "incidents").glob("*/incident.json")
    detail = json.loads(told.read_text())
    assert incident["class"] == stuck.fault
    assert detail["kind"].removesuffix("-exit") == stuck.kind, detail["headline"]
    assert detail["rank"] == (stuck.ranks[0] if len(stuck.ranks) == 1 else None)
    assert detail["ranks"] == stuck.ranks
    output = "\n".join(line["msg"] for line in job.log_lines(1, stuck.ranks[-1]))
    numbers = re.findall(r"next collective: (\d+)", output) or [""]
    assert stuck.says.format(next=numbers[-1]) in incident["headline"]
    assert any(stuck.because in reason for reason in detail["because"])
    assert job.verdict["attempt"] == 2


@pytest.mark.long
def test_mismatches_of_many_buckets_are_proved_and_healthy_pauses_are_not(make_job) -> None:
    job = make_job(str(SCRIPTS / "buckets.py"), restart=RETRY)
    assert job.run() == 0, job.story()
    uneven, alone = (incident for incident in job.verdict["incidents"] if not incident["suspicion"])
    for incident, op, marker in ((uneven, "all_reduce", "BACKWARD"), (alone, "broadcast", "VALIDATION")):
        first, second = incident["paths"]
        assert (first["collective"], second["collective"]) == (op, "barrier")
        assert first["where"].endswith(line_of("buckets.py", marker))
        assert second["where"].endswith(line_of("buckets.py", "BARRIER"))
        assert "different collectives" not in " ".join(incident["because"])


@pytest.mark.long
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_stuck_loader_shows_its_workers_line_in_the_report_the_evidence_and_the_stacks(make_job, method):
    job = make_job(f"{SCRIPTS / 'stuck_worker.py'} {method}")
    job.start()
    place = line_of("stuck_worker.py", "STUCK")
    job.until(
        "the worker's line", lambda: re.search(f"its loader worker at \\S*{place}", str(job.status().get("reason")))
    )
    frame = '{}", line {} in __getitem__'.format(*place.split(":"))
    assert frame in job.zrun("stacks").stdout
    assert any(frame in path.read_text() for path in job.run_dir.glob("incidents/*/stacks/rank-0.txt"))
    (job.folder / "continue").write_text("")
    assert job.finish() == 0, job.story()
    assert job.verdict["attempt"] == 1


@pytest.mark.long
def test_a_worker_that_deadlocks_twice_on_one_batch_fails_the_job_and_its_samples_are_named(make_job):
    job = make_job(str(SCRIPTS / "stuck_sample.py"))
    job.start()
    assert job.finish(240) != 0, job.story()
    assert [incident["samples"] for incident in job.verdict["incidents"]] == ["samples 137, 139, 141, 143"] * 2
    assert "rank 1 waited for samples 137, 139, 141, 143" in job.output()


@pytest.mark.long
def test_a_rank_asleep_in_a_loop_without_an_optimizer_is_named_and_ended(make_job: MakeJob) -> None:
    job = make_job(str(SCRIPTS / "no_steps.py"), extra=PATIENT)
    assert job.run() == 0, job.story()
    [incident] = job.verdict["incidents"]
    assert "1 of 2 ranks in all_reduce #81; rank 1 missing (phase setup" in incident["headline"]


@pytest.mark.long
def test_a_limit_past_the_scripts_own_collective_timeout_is_reported_as_soon_as_it_is_known(make_job: MakeJob) -> None:
    script = f"{SCRIPTS / 'stuck.py'} none 0 0 --total 30 --timeout 20"
    job = make_job(script, extra="watchdog: {step: 30s}\n")
    assert job.run() == 0, job.story()
    assert "collective timeout of 20 s" in job.output()
    assert "step 30 s (watchdog.step)" in job.output()
    assert job.verdict["incidents"] == []


@pytest.mark.long
def test_a_steadily_slower_rank_is_reported_and_not_ended(make_job: MakeJob) -> None:
    job = make_job(f"{SCRIPTS / 'stuck.py'} slow 1 0 --total 400")
    job.start()
    [slow] = job.until("a straggler", lambda: job.status().get("stragglers"))
    assert slow["ranks"] == [1]
    assert slow["steps"] >= 50
    assert 1.6 < slow["factor"] < 2.6
    assert 0.3 < slow["lost"] < 0.7
    assert job.finish() == 0, job.story()
    assert slow["part"] == "rest"
    assert "zrun: slow: rank 1 is " in job.output()
    assert [finding["subject"] for finding in job.verdict["findings"]] == ["rank 1"]
    assert job.verdict["incidents"] == []


@pytest.mark.long
def test_learned_timings_apply_from_the_first_step_of_the_next_launch(make_job: MakeJob) -> None:
    job = make_job(f"{SCRIPTS / 'stuck.py'} none 0 0 --total 2000", every=50)
    job.start()
    job.wait_for_step(150)
    job.until(
        "something learned",
        lambda: (
            "learned" in str(job.status()["limits"]["step"]) or "recent steps" in str(job.status()["limits"]["step"])
        ),
    )
    job.until("a file of it", (job.run_dir / "learned.json").exists)
    job.launches[-1].send_signal(signal.SIGTERM)
    job.finish()
    job.start()
    job.until("limits of an earlier attempt", lambda: "an earlier attempt" in str(job.status().get("limits")))
    job.zrun("stop", "--now")
    job.finish()
