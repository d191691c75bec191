"""Which changes of files stop an automatic restart. The attempts run in this process, under the real hooks."""

import errno
import fileinput
import multiprocessing
import os
import shutil
import tarfile
import time
import zipfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from tests.restart.edited_jobs import in_shell, job, make, read_in_library, use
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.hooks import audit_events
from zrun.core.run_dir import RunFolder
from zrun.formats.inputs import contents, meaning, other_writers, record
from zrun.formats.inputs.comparison import InputChanges
from zrun.formats.inputs.versions import digest_of
from zrun.restart.inputs import hooks
from zrun.restart.inputs.recorder import InputRecorder, ProcessOrigin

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


def test_a_module_is_parsed_only_if_its_bytes_differ_and_quietly(job, monkeypatch, recwarn):
    assert meaning.digest_meaning("a.py", b'"\\d"')
    assert not recwarn.list
    monkeypatch.setattr(meaning, "digest_meaning", pytest.fail)
    job.start()
    use("model.py")
    job.restarts()


@pytest.mark.parametrize(
    ("name", "before", "after", "is_edit"),
    [
        ("a.yaml", "lr: 0.1\nname: a\n", "# next\n{name: 'a', lr: 0.10}\n", False),
        ("a.yaml", "net: !include a.yaml\n", "net: !include a.yaml  # small\n", False),
        ("a.yaml", "net: !include a.yaml\n", "net: !include b.yaml\n", True),
        ("a.yaml", "lr: 1\n", "lr: '1'\n", True),
        ("a.yaml", "lr: 1\n", "lr: [1\n", True),
        ("a.json", '{"a": 1, "b": [2]}', '{\n  "b": [2],\n  "a": 1\n}\n', False),
        ("a.json", '{"a": 1}', '{"a": true}', True),
        ("a.toml", "lr = 0.1\n", "lr = 1e-1  # high\n", False),
        ("a.toml", "lr = 0.1\n", "lr = 0.2\n", True),
    ],
)
def test_only_a_change_of_meaning_counts(job, name, before, after, is_edit):
    job.edit(name, before)
    job.start()
    use(name)
    job.edit(name, after)
    job.stops(f"{name} was edited") if is_edit else job.restarts()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.py", 'API_KEY: str = "swordfish"'),
        ("a.py", 'ENV = {}; ENV["WANDB_API_KEY"] = "swordfish"'),
        ("a.py", 'URL = "https://me:swordfish@host/a"'),
        ("a.py", f"# hf_{'a' * 34}"),
        ("a.yaml", "wandb:\n  api_key: swordfish"),
        ("a.json", '{"client_secret": "swordfish"}'),
        ("credentials.json", '["swordfish"]'),
        ("login.txt", "swordfish"),
    ],
)
def test_a_file_with_a_credential_is_not_kept(job, name, text):
    job.edit(name, text)
    job.start()
    use(name)
    kept = contents.KeptContents(job.root / "run")
    assert kept.find("node-a", digest_of(Path("train.py").read_bytes()))
    assert kept.find("node-a", digest_of(text.encode())) is None
    assert (job.root / "run/node-a" / contents.NAME).stat().st_mode & 0o077 == 0
    if name.endswith((".py", ".json")):
        job.edit(name, f"{text}\n\n")
        job.restarts()


def test_the_modules_of_a_large_project_are_recorded_in_batches(job):
    names = [f"module{number}.py" for number in range(150)]
    make(*names)
    job.start()
    for name in names:
        use(name)
    hooks.current_listener().recorder._writer.finish()
    job.edit(names[-1])
    job.stops(f"{names[-1]} was edited")


def test_a_list_is_complete_up_to_a_screenful():
    few = InputChanges([f"/project/{number}.py" for number in range(20)], ["/project/gone.py"])
    assert all(file in few.describe("job") for file in few.files)
    assert "describe" not in few.describe("job")
    many = InputChanges([f"/project/{number}.py" for number in range(500)])
    assert "more were edited (`zrun describe job` shows all)" in many.describe("job")


def requeue(job, attempt, **options):
    return job.start(attempt, **{"requested": attempt, "is_launch_unasked": True, **options})


def test_a_requeue_stops_only_when_zrun_would_resume_and_until_the_edit_is_undone(job):
    job.start()
    job.edit("train.py")
    for attempt, requested in ((2, 2), (3, 2), (4, 4)):  # a fault in the set-up, and then another requeue
        edits = requeue(job, attempt, requested=requested)
        with pytest.raises(ResumeRiskError, match=r"train\.py was edited since the job last trained"):
            edits.check_before_resume()
    make("train.py")
    requeue(job, 5).check_before_resume()


def test_a_script_that_resumes_by_itself_takes_the_edit_for_good(job):
    job.start()
    job.edit("train.py")
    requeue(job, 2)
    assert "train.py was edited" in job.reported_edits[0]
    hooks.steps.rank.update_count = 1
    for poller in hooks.steps.rank.pollers:
        poller(True)
    job.start(3, requested=2).check_before_resume()
    requeue(job, 4).check_before_resume()


@pytest.mark.parametrize("how", ["resume", "name", "allowed"])
def test_any_other_start_takes_the_edit(job, how):
    job.start()
    job.edit("train.py")
    if how == "name":
        RunFolder(job.root / "run").accepted_edits_marker.touch()
    options = {"is_launch_unasked": how != "resume", "allow_changed": ["code"] if how == "allowed" else []}
    requeue(job, 2, **options).check_before_resume()


def begin_batch_script(job, line):
    job.outside()
    (job.root / "run").mkdir(exist_ok=True)
    launch = record.outside_attempts(record.LAUNCHED, launch=1, samples={}, container="", began_at=time.time())
    in_shell(line)
    record.append(job.root / "run", [launch])


def test_what_the_batch_script_has_just_written_is_no_edit(job):
    for attempt in (1, 2):
        begin_batch_script(job, f"echo node{attempt} | tee hostfile > named.txt")
        job.start(attempt, "named.txt", requested=attempt, is_launch_unasked=True).check_before_resume()
        use("hostfile")
        use("named.txt")
    job.edit("hostfile")  # by another job's script
    job.restarts(3, requested=2)


@pytest.mark.parametrize(
    ("name", "text", "is_input"), [("hosts.txt", "a", False), ("train.bin", r"\0", False), ("run.yaml", "a", True)]
)
def test_of_the_named_files_that_it_has_just_written_only_settings_stop_a_restart(job, name, text, is_input):
    begin_batch_script(job, f"printf '{text}' > {name}")
    job.start(1, name)
    use(name)
    job.edit(name)  # by another job's script
    job.stops(f"{name} was edited") if is_input else job.restarts()


@pytest.mark.parametrize("name", ["temp_x51.py", "temp_x51.yaml"])
def test_a_temporary_file_of_the_command_is_missed_only_by_an_automatic_restart(job, name):
    begin_batch_script(job, f"echo 1 > {name}")
    job.start(1, name)
    use(name)
    job.outside()
    Path(name).unlink()
    job.stops(f"{name} was deleted")

    job.start(3, requested=3)
    assert job.reported_edits == []


def test_a_resume_names_a_deleted_file_that_the_command_has_not_written(job):
    begin_batch_script(job, "true")
    job.start()
    use("settings.yaml")
    job.outside()
    Path("settings.yaml").unlink()
    job.start(2, requested=2)
    [report] = job.reported_edits
    assert "settings.yaml was deleted" in report


def test_a_resume_names_a_deleted_module_that_the_command_has_copied_into_place(job):
    begin_batch_script(job, "echo scale = 3 > local_settings.py")
    job.start()
    use("local_settings.py")
    job.outside()
    Path("local_settings.py").unlink()
    job.start(2, requested=2)
    [report] = job.reported_edits
    assert "local_settings.py was deleted" in report


def test_a_score_that_a_command_has_written_for_the_set_up_is_no_input(job):
    make("scores.json")
    for attempt, requested in ((1, 1), (2, 1), (3, 3), (4, 3)):
        job.restarts(attempt, requested=requested) if attempt > 1 else job.start()
        if attempt == 1:
            in_shell("echo 0 > scores.json")
        use("scores.json")
        in_shell(f"echo {attempt} > scores.json")


def test_a_strict_job_takes_an_edit_with_a_warning_if_the_user_resumes_it(job):
    job.start()
    job.edit("train.py")
    job.start(2, requested=2, strict=True)
    assert job.reported_edits == []
    assert "train.py was edited" in job.warnings[0]


def run_sibling(job, script, name):
    """Another run beside the job's rewrites the file."""
    job.outside()
    time.sleep(0.02)  # a file's time is coarser than the clock
    (folder := job.root / "sibling/node-a").mkdir(parents=True)
    recorder = InputRecorder(ProcessOrigin(str(folder), 0, 1, 1, 0), hooks.select_inputs([script]))
    recorder.note_read(script)
    recorder.note_written(name, is_set_up=False)
    job.edit(name, "RATE = 3\n")
    time.sleep(0.02)


@pytest.mark.parametrize(
    ("script", "name", "is_edit"),
    [("train.py", "scores.json", False), ("prepare.py", "scores.json", True), ("train.py", "model.py", True)],
)
def test_a_table_that_another_run_of_the_script_rewrites_is_no_edit(job, script, name, is_edit):
    make(script, name)
    job.start()
    use(name)
    run_sibling(job, script, name)
    job.stops(f"{name} was edited") if is_edit else job.restarts()
    assert any(name in warning for warning in job.warnings) != is_edit


@pytest.mark.parametrize(("size", "is_edit"), [(100, False), (2 << 20, True)])
def test_nor_is_a_binary_table_unless_it_is_large(job, size, is_edit):
    Path("scores.pkl").write_bytes(bytes(size))
    job.start()
    use("scores.pkl")
    run_sibling(job, "train.py", "scores.pkl")
    job.stops("scores.pkl was edited") if is_edit else job.restarts()


def test_settings_that_an_earlier_run_has_written_can_be_edited(job):
    run_sibling(job, "train.py", "settings.yaml")
    job.start()
    use("settings.yaml")
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited")


@pytest.mark.parametrize("requested", [1, 2], ids=["replaced pod", "requeue"])
@pytest.mark.parametrize(
    ("name", "events", "is_edit"),
    [
        ("settings.yaml", "job pod change container", False),
        ("model.py", "job pod change container", True),
        ("settings.yaml", "job change pod container", True),
        ("settings.yaml", "job pod container change", True),
        ("settings.yaml", "pod job change container", True),
    ],
)
def test_what_the_init_container_of_a_new_pod_has_written_is_no_edit(
    job, monkeypatch, requested, name, events, is_edit
):
    monkeypatch.setattr(other_writers, "HOSTNAME_FILE", job.root / "hostname")
    actions = {
        "job": lambda: (job.start(), use(name), job.outside()),
        "pod": other_writers.HOSTNAME_FILE.touch,
        "change": lambda: job.edit(name),
        "container": lambda: monkeypatch.setattr(other_writers, "_find_container_start", partial(float, time.time())),
    }
    for event in events.split():
        actions[event]()
        time.sleep(0.02)  # a file's time is coarser than the clock
    with pytest.raises(ResumeRiskError, match=f"{name} was edited") if is_edit else nullcontext():
        requeue(job, 2, requested=requested, node="b").check_before_resume()
