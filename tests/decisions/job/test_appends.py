"""A script that appends to data files and takes no step is restarted only on request, and repeated files are named."""

import pytest
from tests.decisions.playbook import After, Playbook, ended, heard, raised, spec_of, submitted

from zrun.cli.output.verdict import format_verdict
from zrun.decisions.transitions import Stage
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Restart
from zrun.spec.load import load_job

FILES = ("/out/predictions-0.jsonl", "/out/predictions-1.jsonl")


def launched(**restart):
    play = Playbook(spec_of(restart=Restart(**restart)))
    return play.given(submitted(play.spec), heard("a"))


def fail(play, attempt, exception, *, rank=1, grew=FILES, step=None):
    failure = raised(rank, exception, step=step, phase="setup")
    play.given(heard("a", "running", attempt, appended=FILES), ended("a", attempt, failure))
    play.given(heard("a", "failed", attempt, appended=FILES), After(2.0), heard("a", "idle", attempt, appended=grew))
    return play.given(After(5.0))


def test_it_is_not_restarted_by_default():
    job = fail(launched(), 1, "OSError").job
    assert (job.stage, job.attempt) == (Stage.FAILED, 1)
    assert "would append to predictions-0.jsonl, predictions-1.jsonl again" in job.reason
    assert "--max-restarts" in verdict_view(job)["hint"]


@pytest.mark.parametrize("more", [{"step": 3}, {"grew": ()}])
def test_training_is_restarted_and_so_is_a_script_that_wrote_nothing_yet(more):
    assert fail(launched(), 1, "OSError", **more).job.attempt == 2


def test_on_request_it_is_restarted_and_the_verdict_names_the_files_and_the_first_incident():
    play = fail(launched(policy="on-failure", max_restarts=1), 1, "OSError")
    status = verdict_view(fail(play, 2, "FileExistsError", rank=0, grew=FILES[:1]).job)
    assert (status["state"], status["appended_twice"]) == ("FAILED", [FILES[0]])
    rows = {line.split()[0]: line for line in format_verdict(decode_status(status), "/runs/x")}
    assert "FAILED: rank 0 raised FileExistsError" in rows[status["job"]]
    assert "attempt 1, train.py:10: rank 1 raised OSError" in rows["first"]
    assert rows["repeated"].endswith("rows may be duplicated: predictions-0.jsonl (in /out)")


@pytest.mark.parametrize(("observe", "appended"), [(False, FILES), (True, ())])
def test_a_departing_node_preempts_a_job_that_must_not_be_restarted(observe, appended):
    play = Playbook(spec_of(nodes=2, observe=observe))
    play.given(submitted(play.spec), heard("a"), heard("b"), heard("a", "running", 1, appended=appended))
    play.given(heard("b", "running", 1, leaving_in_s=30.0), heard("a", "idle", 1, appended=appended))
    assert play.given(heard("b", "idle", 1, leaving_in_s=25.0)).job.stage is Stage.PREEMPTED


@pytest.mark.parametrize(
    ("text", "policy"),
    [
        ("run: train.py\nrestart: {lease: 9s}", "auto"),
        ("run: train.py\nrestart: {max_restarts: 10}", "on-failure"),
        ("run: torchrun --max-restarts 3 train.py", "on-failure"),
        ("run: train.py\nrestart: {max_restarts: 3, policy: auto}", "auto"),
    ],
)
def test_a_restart_limit_asks_for_restarts(tmp_path, text, policy):
    (tmp_path / "job.yaml").write_text(f"name: a\n{text}")
    assert load_job(tmp_path / "job.yaml").restart.policy == policy
