"""Which changes of files stop an automatic restart. The attempts run in this process, under the real hooks."""

import errno
import fileinput
import multiprocessing
import os
import shutil
import tarfile
import zipfile
from pathlib import Path

import pytest
from tests.restart.edited_jobs import in_shell, job, make, read_in_library, use
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.hooks import audit_events
from zrun.core.run_dir import RunFolder
from zrun.formats.inputs import record, versions
from zrun.restart.inputs import hooks, recorder
from zrun.restart.resume.call_matching import Call, TrainingRecord
from zrun.restart.resume.run_check import RunCheck

__all__ = ["install", "job"]


@pytest.mark.parametrize("name", ["train.py", "model.py", "settings.yaml", "../library/layers.py"])
@pytest.mark.parametrize("verb", ["edited", "deleted"])
def test_an_edited_or_deleted_input_stops_the_restart(job, name, verb):
    make(name)
    job.start()
    use(name)
    job.edit(name)
    if verb == "deleted":
        Path(name).unlink()
    job.stops(f"{Path(name).name} was {verb}")
    job.stops(f"{Path(name).name} was {verb}", 3)  # as when the first report was lost
    make(name)
    job.restarts(4)


@pytest.mark.parametrize("name", ["model.py", "settings.yaml"])
def test_a_file_counts_after_the_first_step_too(job, name):
    job.start()
    job.steps.append(1)
    use(name)
    job.edit(name)
    job.stops(f"{name} was edited")


def test_named_settings_count_although_python_does_not_open_them(job):
    job.start(1, "--config=settings.yaml")
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited")


@pytest.mark.forks
def test_a_forked_worker_adds_to_the_record(job):
    job.start()
    worker = multiprocessing.get_context("fork").Process(target=use, args=["model.py"])
    worker.start()
    worker.join()
    job.edit("model.py")
    job.stops("model.py was edited")


def test_a_process_that_imports_the_edit_later_does_not_excuse_it(job):
    job.start()
    use("model.py")
    job.edit("model.py")
    job.start()
    use("model.py")
    job.stops("model.py was edited")


@pytest.mark.parametrize("options", [{"requested": 2}, {"allow_changed": ["code"]}])
def test_accepted_files_replace_the_record(job, options):
    job.start()
    use("model.py")
    job.edit("model.py")
    assert job.start(2, **options).changes.files == [str(Path("model.py").absolute())]
    use("model.py")
    requested = options.get("requested", 1)
    job.restarts(3, requested=requested)
    job.edit("model.py", "RATE = 1\n")
    job.stops("model.py was edited", 4, requested=requested)


def test_a_run_without_a_record_restarts(job):
    assert job.start(2).changes is None


@pytest.mark.parametrize(
    ("name", "text", "is_edit"),
    [
        ("model.py", "# the rate\n\nRATE = (\n    1\n)\n", False),
        ("model.py", "RATE = 1\nRATE = 2\n", True),
        ("model.py", "RATE = (\n", True),
        ("results.csv", "RATE = 1\nmore\n", False),
        ("slurm-7.out", "RATE = 1\nmore\n", False),
        ("train.jsonl", "RATE = 1\nmore\n", False),
        ("prompt.txt", "RATE = 1\nmore\n", True),
        ("dialog_prompt.txt", "RATE = 1\nmore\n", True),
        ("results.csv", "RATE = 2\nmore\n", True),
        ("settings.yaml", "RATE = 1\nmore\n", True),
        ("prompt.md", "other", True),
        ("prompt.md", "RATE = 1\nmore\n", True),
        (".git/HEAD", "other", False),
    ],
)
def test_which_changes_are_edits(job, name, text, is_edit):
    make(name)
    job.start()
    use(name)
    job.edit(name, text)
    job.stops(f"{name} was edited") if is_edit else job.restarts()


def read_in_standard_library(name):
    with fileinput.FileInput(name) as lines:
        list(lines)


@pytest.mark.parametrize(
    ("read", "is_edit"),
    [
        (use, True),
        (read_in_standard_library, True),
        (lambda name: use(shutil.copy(name, "../copy.md")), True),
        (read_in_library, False),
        (lambda name: read_in_library(shutil.copy(name, "../README.md")), False),
        (lambda name: shutil.make_archive("../code", "tar"), False),
        (lambda name: None, False),
    ],
    ids=["own", "standard-library", "own-copy", "library", "library-copy", "archived", "unread"],
)
def test_a_document_is_an_input_if_the_users_code_reads_it(job, read, is_edit):
    make("README.md")
    job.start()
    read("README.md")
    job.edit("README.md")
    job.stops("README.md was edited") if is_edit else job.restarts()


@pytest.mark.parametrize("name", ["prompt.md", "settings.yaml"])
def test_a_library_reads_inputs_too(job, name):
    make(name)
    job.start(1, "--prompt=prompt.md")
    read_in_library(name)
    job.edit(name)
    job.stops(f"{name} was edited")


@pytest.mark.parametrize("read", [use, read_in_library])
@pytest.mark.parametrize(
    ("text", "is_input"),
    [("# keys\nexport TOKEN=swordfish\n", True), ("TOKEN = swordfish", True), ("0.5\n", False), ("", False)],
)
def test_a_hidden_file_is_an_input_if_it_sets_variables(job, read, text, is_input):
    Path(".hidden").write_text(text)
    job.start()
    read(".hidden")
    job.edit(".hidden")
    job.stops(".hidden was edited") if is_input else job.restarts()
    assert "swordfish" not in (job.root / "run/node-a" / record.NAME).read_text()


def test_a_document_that_the_job_rewrites_is_no_input(job):
    make("report.md")
    job.start()
    use("report.md")
    job.steps.append(1)
    Path("report.md").write_text("loss: 1\n")
    job.restarts()


def replace(name):
    Path("new.tmp").write_text("RATE = 3\n")
    Path("new.tmp").replace(name)


@pytest.mark.parametrize("name", ["out/made.py", "out/made.json"])
@pytest.mark.parametrize(
    "change",
    [
        lambda name: Path(name).write_text("RATE = 3\n"),
        lambda name: Path(name).resolve().write_text("RATE = 3\n"),
        replace,
        os.remove,
        lambda _: Path("out").unlink(),
        lambda _: Path("out").rename("old"),
    ],
)
@pytest.mark.parametrize("writer", [None, "a"])
def test_what_the_job_changes_is_no_edit(job, name, change, writer):
    make(name.replace("out", "real"))
    Path("out").symlink_to("real")
    job.start()
    use(name)
    if writer:
        job.start(node=writer)
    job.steps.append(1)
    change(name)
    job.restarts()


def test_nor_is_a_rewrite_by_another_node_or_a_pruned_folder(job):
    make("checkpoint-5/config.json")
    job.start()
    use("settings.yaml")
    use("checkpoint-5/config.json")
    shutil.rmtree("checkpoint-5")
    job.start(node="b", place=1)
    job.steps.append(1)
    replace("settings.yaml")
    job.restarts()


def test_a_module_that_a_command_generates_at_each_start_is_no_edit(job):
    for attempt in (1, 2, 3):
        job.start(attempt)
        in_shell(f"echo 'BUILD = {attempt}' > built.py")
        job.start(attempt)  # a slower rank
        use("built.py")
    in_shell("rm built.py")
    job.restarts(4)


@pytest.mark.parametrize(
    "name", [".cache/huggingface/a.py", "../hf/modules/transformers_modules/a.py", "kernels/a.py", "../.triton/a.py"]
)
def test_a_cache_holds_no_inputs(job, monkeypatch, name):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", "kernels")
    make(name)
    job.start()
    use(name)
    job.edit(name)
    job.restarts()


def test_a_file_that_is_only_copied_or_archived_is_no_input(job):
    job.start()
    shutil.copytree(".", "../backup")
    with tarfile.open("../code.tar", "w") as archive:
        archive.add(".")
    with zipfile.ZipFile("../code.zip", "w") as archive:
        archive.write("model.py")
    job.edit("model.py")
    job.edit("settings.yaml")
    job.restarts()


@pytest.mark.parametrize("name", ["model.py", "settings.yaml"])
def test_it_is_one_if_the_job_uses_the_copy(job, name):
    job.start()
    use(shutil.copy(name, f"../{name}"))
    job.edit(name)
    job.stops(f"{name} was edited")


def test_a_new_node_compares_what_its_predecessor_has_read(job):
    job.start()
    job.start(node="b", place=1)
    use("model.py")
    job.edit("model.py")
    job.stops("model.py was edited", node="c", place=1)
    job.edit("train.py")
    job.stops("train.py was edited", node="d", place=2)


def test_nodes_may_have_files_of_their_own(job):
    for place, node in enumerate("ab"):
        job.edit("settings.yaml", node)
        job.start(node=node, place=place)
        use("settings.yaml")
    use("model.py")  # only b has it
    job.restarts(node="b", place=1)
    job.outside()
    Path("model.py").unlink()
    for node in "ac":
        job.edit("settings.yaml", node)
        job.restarts(node=node)
    job.edit("settings.yaml", "b")
    job.stops("settings.yaml was edited", 3)


@pytest.mark.parametrize("failing", ["model.py", record.NAME])
def test_a_failed_read_is_no_edit(job, failing):
    job.start()
    use("model.py")

    def fail(_event, args):
        if str(args[0]).endswith(failing):
            raise OSError(errno.ESTALE, "Stale file handle")

    stop = audit_events.listen("open", fail)
    try:
        job.start(2)
    finally:
        stop()
    assert "could not" in job.warnings[0]
    job.edit("model.py")
    job.stops("model.py was edited", 3)


def test_an_entry_that_could_not_be_written_follows_with_the_next(job, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    job.start()
    with monkeypatch.context() as patch:
        patch.setattr(record, "append", fail)
        use("model.py")
    use("settings.yaml")
    job.edit("model.py")
    job.stops("model.py was edited")


def test_a_module_is_parsed_once_for_each_node_and_quietly(job, monkeypatch, recwarn):
    assert versions.describe("a.py", b'"\\d"').tree
    assert not recwarn.list
    job.start()
    monkeypatch.setattr(versions, "_digest_tree", pytest.fail)
    job.start()
    job.restarts()


def begin_training(job, folder, attempt=2, before="out/fold0", **settings):
    """Go on in `folder` with a training that attempt 1 has begun."""
    job.start(attempt, requested=attempt, **settings)
    interrupted = TrainingRecord("id", Call(before, "train.py:9", ""), attempt=1)
    RunCheck(hooks.steps.rank).compare_with(Call(folder, "train.py:9", ""), interrupted)


@pytest.mark.parametrize(
    ("before", "now"),
    [("out/0", "out/1"), ("out/fold0", "out/fold1"), ("lr0.001", "lr1e-05"), ("small", "large2"), ("a-test", "a")],
)
def test_a_requeue_stops_if_an_edit_has_renamed_the_output_folder(job, before, now):
    job.start()
    job.edit("train.py", "SIZE = 'large'")
    RunFolder(job.root / "run").requeue_marker.touch()
    for attempt in (2, 3):  # the next requeue finds no new edit
        with pytest.raises(ResumeRiskError, match=f"changed before the requeue, and the output folder was {before}"):
            begin_training(job, now, attempt, before)


@pytest.mark.parametrize(
    ("text", "folder", "is_requeue", "allowed"),
    [
        ("RATE = 2", "out/fold0", True, []),
        ("RATE = 2", "out/wild-sun-4f9c", True, []),
        ("RATE = 1  # a comment", "out/fold1", True, []),
        ("RATE = 2", "out/fold1", False, []),
        ("RATE = 2", "out/fold1", True, ["code"]),
    ],
    ids=["same-folder", "drawn-name", "counted-name", "resume", "allowed"],
)
def test_any_other_requeue_or_resume_goes_on(job, text, folder, is_requeue, allowed):
    job.start()
    job.edit("train.py", text)
    if is_requeue:
        RunFolder(job.root / "run").requeue_marker.touch()
    begin_training(job, folder, allow_changed=allowed)
    assert not hooks.steps.rank.has_risk("edited-training")


def test_a_data_set_is_not_examined_and_hides_no_settings(job, monkeypatch):
    samples = [f"data/{number}.txt" for number in range(100)]
    make(*samples)
    job.start()
    for name in samples[:64]:
        use(name)
    with monkeypatch.context() as patch:
        patch.setattr(recorder, "os", None)
        for name in samples[64:]:
            use(name)
    use("settings.yaml")
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited")
