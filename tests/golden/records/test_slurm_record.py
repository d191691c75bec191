"""The first format of the files that tie a run to its Slurm job still opens. They come from several jobs."""

from pathlib import Path

from zrun.client import slurm_record
from zrun.core.run_dir import RunFolder
from zrun.launch import slurm_runs
from zrun.spec.job import spec_from_dict

RUN = RunFolder(Path(__file__).parents[1] / "slurm-1")


def test_a_submission_and_its_notes_are_read():
    record = slurm_record.read(RUN)
    assert (record["job"], record["cluster"], record["restarts"]) == ("11", "test", 1)
    assert record["submission"]["rollback"] == {"step": 5, "skip": []}
    assert spec_from_dict(record["submission"]["resumed_spec"]).slurm.time_s == 4 * 3600
    assert slurm_record.is_stop_requested(RUN)
    assert slurm_record.read_end(RUN, "15")["state"] == "FAILED"


def test_the_job_file_of_an_earlier_allocation_is_read(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    monkeypatch.setattr(slurm_runs, "_own_runs", lambda _: [RUN])
    assert "run: train.py first" in slurm_runs.find_job_file(RUN.root.parent, Path("/project/job.yaml"))
