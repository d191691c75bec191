"""A failing storage is not taken for a missing file."""

import errno
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.support.failing_lookups import fail_lookups

from zrun.capture.resuming import exits, files_ahead
from zrun.capture.resuming.files import PrologueFiles
from zrun.capture.saving import file_changes, plan
from zrun.capture.variables.restoring import building, filling
from zrun.capture.variables.views.view import Kind
from zrun.core.errors import UnreadableError
from zrun.core.storage import reads
from zrun.watch.process.file_events import FileEvent, Operation


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(reads, "PAUSE_S", 0)
    for module in (files_ahead, file_changes):
        monkeypatch.setattr(module, "training_of", lambda _: SimpleNamespace(step=24))
    (tmp_path / "best.json").touch()
    return tmp_path / "best.json"


@pytest.fixture
def end_attempt(monkeypatch):
    monkeypatch.setattr(exits, "_exit", end := Mock())
    return end


def watch_ahead(file, refuse):
    ahead = files_ahead.FilesAhead(Mock())
    ahead.earlier_changes = [{"path": str(file), "at": 26, "after": 24}]
    ahead.begin(24, refuse, lambda _: False)
    return ahead


def prologue_write(file, refuse):
    return lambda: PrologueFiles(Mock(), refuse)._on_event(FileEvent(Operation.WRITE, file))


def read_ahead(file, refuse):
    ahead = watch_ahead(file, refuse)
    return lambda: ahead.check(FileEvent(Operation.READ, file))


@pytest.mark.parametrize("prepare", [prologue_write, read_ahead])
def test_an_operation_that_cannot_be_checked_ends_the_attempt_without_a_refusal(
    file, end_attempt, monkeypatch, prepare
):
    operate = prepare(file, refuse := Mock())
    fail_lookups(monkeypatch, file)
    operate()
    assert isinstance(end_attempt.call_args.args[1], UnreadableError)
    assert not refuse.called


@pytest.mark.parametrize("prepare", [prologue_write, read_ahead])
def test_the_check_is_repeated_after_one_error(file, end_attempt, monkeypatch, prepare):
    operate = prepare(file, refuse := Mock())
    fail_lookups(monkeypatch, file, times=1)
    operate()
    assert refuse.called
    assert not end_attempt.called


def test_a_forbidden_file_is_left_to_the_script(file, end_attempt, monkeypatch):
    fail_lookups(monkeypatch, file, errno.EACCES)
    with pytest.raises(PermissionError):  # which the tracker's hook ignores
        prologue_write(file, Mock())()
    assert not end_attempt.called


def test_the_scripts_error_stands_if_its_cause_is_unknown(file, monkeypatch):
    ahead = watch_ahead(file, Mock())
    error = FileExistsError(errno.EEXIST, "", str(file))
    assert ahead.explain(error) is not None
    fail_lookups(monkeypatch, file)
    assert ahead.explain(error) is None


def test_a_change_is_still_recorded(file, monkeypatch):
    recorder = file_changes.ChangeRecorder(tracker := Mock())
    recorder.begin("training")
    fail_lookups(monkeypatch, file)
    recorder.before_change(file, is_checkpoint=False)
    assert tracker.ledger.append.call_args.kwargs["existed"]


def test_the_source_does_not_count_as_edited(file, monkeypatch):
    fail_lookups(monkeypatch, file)
    with pytest.raises(UnreadableError):
        plan._find(str(file), 1, "loop")


@pytest.mark.parametrize(
    "restore",
    [
        pytest.param(lambda file: watch_ahead(file, Mock()), id="a file that is ahead"),
        pytest.param(lambda file: building.build({"kind": Kind.LOG, "content": str(file)}), id="an open log"),
        pytest.param(lambda file: filling._is_stale_file_path(file, file.parent), id="a path in a variable"),
    ],
)
def test_a_restore_raises_the_error(file, monkeypatch, restore):
    fail_lookups(monkeypatch, file)
    with pytest.raises(OSError, match="Input/output error"):
        restore(file)
