"""A job that failed under an earlier release is understood from its records, and resumes once its bug is fixed."""

import json
import os
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture
from tests.golden import formats, runs
from tests.support.golden.coordinators import started_coordinator
from tests.support.golden.failures import first, ledger, run
from tests.support.golden.loops import is_of_older_python
from tests.support.golden.releases import ROUNDING, version_of, without_new_fields

from zrun.capture.saving import plan
from zrun.client import registry
from zrun.core.ipc.settings import RankSettings
from zrun.decisions.views.status import verdict_view
from zrun.formats.script_saves import output_folders
from zrun.formats.step_records import Part, compare
from zrun.restart.resume import failed_loads
from zrun.restart.script_saves.earlier_output.own_folders import OwnFolders
from zrun.restart.script_saves.recording.uncounted_saves import UncountedSaves
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.state.resume import state_sequence
from zrun.watch.process.file_events import FileEvent, Operation

__all__ = ["ledger", "run"]

HERE = Path(__file__).parent
IN_CI = {("0.5.0", "own-saves")}
RESUMES = {
    "session": {"resumed_step": 9, "resume_verified": True},
    "own-saves": {"resumed_step": 10, "resume_verified": True},
    "captured": {"resumed_step": 61},
    "no-optimizer": {},
    "bad-load": {"resumed_step": 9},
    "other-loop": {"first_step": 1, "lost_work": True},
    "stream": {"resumed_step": 22, "resume_verified": True},
}
"""What the attempt that finishes must say. A plain loop is verified only by the earlier release's step records."""
DECIDED = {
    "attempts": ("number", "outcome", "resumed_step", "resume_verified", "lost_work"),
    "incidents": ("id", "class", "code", "rank", "step", "phase", "after_step", "inside", "fatal", "samples"),
    "bad_losses": ("step", "rank", "checkpoint", "lasting", "script_save"),
    "resume_point": ("source", "step", "tier", "path", "missing", "zrun_saves"),
}
"""The parts of a verdict that are neither wording nor times."""


def name_of(archive):
    return archive.name.removeprefix("failed-").removesuffix(".tar.xz")


def each_archive(name="*", *, starts_job=False):
    cases = []
    for archive in sorted(HERE.glob(f"*/failed-{name}.tar.xz")):
        key = (archive.parent.name, name_of(archive))
        marks = [pytest.mark.long] if starts_job and key not in IN_CI else []
        if starts_job and name_of(archive) == "captured" and is_of_older_python(archive):
            marks.append(pytest.mark.older_python)
        cases.append(pytest.param(archive, id="-".join(key), marks=marks))
    assert cases
    return pytest.mark.parametrize("archive", cases)


def decided(verdict):
    def select(value, keys):
        if isinstance(value, list):
            return [select(item, keys) for item in value]
        return value and {key: value[key] for key in keys if key in value}

    return {part: select(verdict[part], keys) for part, keys in DECIDED.items() if part in verdict}


@each_archive()
def test_the_journal_replays_to_the_stored_verdict(run):
    then = json.loads(run.verdict_file.read_text())
    with started_coordinator(run, embedded=True) as cluster:
        now = formats.as_json(verdict_view(cluster.jobs[run.job].state))
    assert now["state"] == then["state"] == "FAILED"
    assert without_new_fields(decided(now), decided(then)) == decided(then)


@each_archive("own-saves")
def test_an_outage_and_the_refusals_keep_their_classes(run):
    classes = [incident["class"] for incident in json.loads(run.verdict_file.read_text())["incidents"]]
    assert classes == ["outage", "refusal", "crash", "refusal", "crash"]


@each_archive("own-saves")
def test_the_records_of_a_repeated_step_agree(run, archive):
    recorder = StepRecorder(MagicMock(rank=0, world_size=1, settings=RankSettings()))
    before, again = (recorder.read(attempt, after=10) for attempt in (3, 5))
    if version_of(archive.parent) >= (0, 11):  # a resume gives new seeds to the generators that the script leaves alone
        for name in ("python", "numpy"):
            assert before[11].parts[Part.GENERATORS].pop(name) != again[11].parts[Part.GENERATORS][name]
    assert compare(before[11], again[11], {Part.LOSSES: 0.0}).identical_parts == {Part.GENERATORS, Part.LOSSES}
    assert compare(before[11], again[12], {Part.LOSSES: 0.0}).causes == [Part.GENERATORS]


@each_archive("own-saves")
def test_the_output_folder_is_known_as_the_jobs_own(ledger, tmp_path):
    assert OwnFolders(ledger.read_earlier_attempts()).named_by("File exists: 'results'") == {tmp_path / "results"}


@each_archive("own-saves")
def test_a_folder_that_was_left_aside_comes_back(ledger, tmp_path):
    (tmp_path / "results").rename(first(ledger, "output-aside")["place"])
    output_folders.put_back_all(ledger)
    assert sorted(path.name for path in tmp_path.glob("results*/*")) == ["10.pt", "5.pt"]
    assert [path.name for path in tmp_path.glob("results*")] == ["results"]


@each_archive("captured")
def test_a_state_that_gave_way_counts_again_once_the_scripts_option_is_given_up(ledger):
    given_up = first(ledger, "option-given-up")["attempt"]
    before = [entry for entry in ledger.read_earlier_attempts() if entry["attempt"] < given_up]
    after = [entry for entry in ledger.read_earlier_attempts() if entry["attempt"] <= given_up]
    assert plan.newest_entry(before) == first(ledger, "loop-refused")
    assert plan.read_plan(plan.newest_entry(after)).training == first(ledger, "loop")["plan"]["training"]


@each_archive("no-optimizer")
@pytest.mark.parametrize(("file", "may_have_resumed"), [("progress.json", True), ("expected.json", False)])
def test_a_file_of_an_uncounted_training_is_recognized(ledger, file, may_have_resumed):
    before_training = MagicMock(step=0, **{"protection_reporter.has_early_passes": False})
    with patch("zrun.restart.script_saves.recording.uncounted_saves.training_of", return_value=before_training):
        saves = UncountedSaves(MagicMock(), ledger, ledger.read_earlier_attempts())
    saves.on_event(FileEvent(Operation.READ, file))
    assert saves.were_read == may_have_resumed


@each_archive("bad-load")
def test_a_checkpoint_that_did_not_load_is_known_with_its_error(ledger, tmp_path):
    failed = failed_loads.of_last_attempt(ledger.read_earlier_attempts(), first(ledger, "load-failed")["attempt"] + 1)
    ((path, error),) = failed.items()
    assert path == tmp_path / "out" / "epoch=1-step=8.ckpt"
    assert "KeyError" in error


@each_archive("other-loop")
def test_a_loop_that_took_no_state_is_known_with_the_reason(ledger):
    with patch(
        "zrun.restart.script_saves.hooks.current", return_value=MagicMock(entries=ledger.read_earlier_attempts())
    ):
        assert state_sequence.rejected_before() == 2
        assert "does not continue at a checkpoint's step" in state_sequence.earlier_obstacle()


def default_to_fork(job, site):
    """Give the job the start method of the Python with which it was recorded. Its script has no `__main__` guard."""
    (site / "sitecustomize.py").write_text("import multiprocessing\nmultiprocessing.set_start_method('fork')\n")
    job.env["PYTHONPATH"] = os.pathsep.join(filter(None, [str(site), job.env.get("PYTHONPATH")]))


@each_archive(starts_job=True)
def test_the_job_resumes_and_ends_like_an_undisturbed_one(make_job, archive, monkeypatch, tmp_path_factory):  # noqa: F811
    job = make_job("unused.py", env={"GOLDEN_TOKEN": "a-newer-secret"})
    runs.unpack(archive, job.folder)
    if name_of(archive) == "stream" and version_of(archive.parent) < (0, 12):  # since then, its script asks for `fork`
        default_to_fork(job, tmp_path_factory.mktemp("site"))
    before = job.verdict
    monkeypatch.setenv("XDG_STATE_HOME", job.env["XDG_STATE_HOME"])
    registry.register(before["job"], "golden", job.run_dir)
    job.in_background("resume", before["job"])
    assert job.finish() == 0, job.story()
    after = job.verdict
    assert after["job"] == before["job"]
    assert [risk["code"] for risk in after["resume_risks"]] == [risk["code"] for risk in before["resume_risks"]]
    last = after["attempts"][-1]
    wanted = {"lost_work": False} | RESUMES[name_of(archive)]
    assert {key: last[key] for key in wanted} == wanted, job.story()
    weights, expected = (json.loads((job.folder / name).read_text()) for name in ("weights.json", "expected.json"))
    assert weights == pytest.approx(expected, abs=ROUNDING)
