"""A job whose run directory has moved."""

from tests.decisions.playbook import asks, committed, records, running, spec_of

from zrun.spec.job import Checkpoint, spec_to_dict


def test_the_run_directory_and_the_checkpoints_follow() -> None:
    play = running().given(committed(1, 10))
    play >> asks("resume", moved={"old": "/runs", "new": "/mnt/runs"}) << records("moved") << records("command-ignored")
    assert (play.job.run_dir, play.job.checkpoints[0].path) == ("/mnt/runs/gpt2-7f3a91", "/ckpt/step-000010")
    play >> asks("resume", moved={"old": "/ckpt", "new": "/mnt/ckpt"}) << records("moved") << records("command-ignored")
    assert play.done().checkpoints[0].path == "/mnt/ckpt/step-000010"


def test_a_starting_point_that_has_only_moved_does_not_send_the_job_back() -> None:
    play = running(spec_of(checkpoint=Checkpoint(resume="/runs/pretrained"))).given(committed(1, 10))
    moved = spec_of(checkpoint=Checkpoint(resume="/mnt/pretrained"))
    request = asks("resume", moved={"old": "/runs", "new": "/mnt"}, spec=spec_to_dict(moved))
    play >> request << records("moved") << records("command-ignored")
    assert play.done().resume == "auto"
