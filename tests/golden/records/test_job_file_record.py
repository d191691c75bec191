"""A launch still recognizes the first format of job-file.json."""

from pathlib import Path

from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.formats import other_runs
from zrun.launch.job_file import JobFile, JobFileRun
from zrun.launch.job_file_record import JobFileRecord
from zrun.spec.job import JobSpec

RUN = RunFolder(Path(__file__).parents[1] / "job-file-1")


def launch(rate="0.1", fold="1"):
    spec = JobSpec("sweep", ["train.py", "--lr", rate], workdir="/project", env={"FOLD": fold})
    additions = JobFileRecord.of(spec, "run: train.py $MORE", ["--lr", rate], ["seed=3"], ["FOLD"])
    return JobFile(RUN.root.parent, spec, additions=additions)


def test_the_record_tells_the_members_of_a_sweep_apart(monkeypatch):
    monkeypatch.setattr(env, "snapshot", dict)
    launches = (launch(), launch(rate="0.2"), launch(fold="2"))
    assert [JobFileRun(RUN, job_file).has_other_additions for job_file in launches] == [False, True, True]


def test_the_list_of_unfinished_runs_is_read(tmp_path):
    (tmp_path / "other-runs.json").write_bytes((RUN.root / "other-runs.json").read_bytes())
    assert other_runs.take_offer(RunFolder(tmp_path)) == [other_runs.OtherRun("sweep-0000aa", is_edited=True)]


def test_the_run_to_which_a_new_one_has_given_way_is_known():
    assert other_runs.read_match(RUN) == "sweep-0000aa"
