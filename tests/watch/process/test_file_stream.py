"""Python's file operations reach each subscriber as one FileEvent."""

import os
import runpy
import shutil
import threading
from pathlib import Path

import pytest
from tests.support.restart.opened_files import list_opened_files, subscribed

from zrun.watch.process import file_stream
from zrun.watch.process.file_events import Operation


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.py").touch()
    Path("out").mkdir()


@pytest.mark.parametrize(
    ("audit_event", "operate", "expected"),
    [
        ("open", lambda: Path("a.py").read_bytes(), (Operation.READ, "a.py", "")),
        ("open", lambda: Path("a.py").open("r+").close(), (Operation.READ, "a.py", "a.py")),
        ("open", lambda: Path("a.py").open("a").close(), (Operation.EXTEND, "a.py", "a.py")),
        ("open", lambda: Path("b").open("x").close(), (Operation.WRITE, "b", "b")),
        ("exec", lambda: runpy.run_path("a.py"), (Operation.EXECUTE, "a.py", "")),
        ("os.listdir", os.listdir, (Operation.LIST, ".", "")),
        ("os.mkdir", lambda: Path("b").mkdir(), (Operation.MAKE_FOLDER, "b", "")),
        ("os.rename", lambda: Path("a.py").rename("b"), (Operation.MOVE, "a.py", "b")),
        ("os.symlink", lambda: Path("b").symlink_to("a.py"), (Operation.LINK, "b", "")),
        ("os.remove", lambda: Path("a.py").unlink(), (Operation.REMOVE, "a.py", "")),
        ("shutil.copyfile", lambda: shutil.copyfile(b"a.py", b"b"), (Operation.COPY, "a.py", "")),
        ("shutil.rmtree", lambda: shutil.rmtree("out"), (Operation.REMOVE_TREE, "out", "")),
    ],
)
def test_all_subscribers_get_one_event(audit_event, operate, expected):
    runpy.run_path("a.py")  # which imports modules of its own
    events = []
    with subscribed(events.append, audit_event), subscribed(events.append, audit_event):
        operate()
    first, second = events
    assert first is second
    assert (first.operation, first.name, first.written_name) == expected


def test_a_name_is_independent_of_its_folders_descriptor():
    Path("out/old").touch()
    events = []
    with subscribed(events.append, "os.remove"):
        shutil.rmtree("out")
    assert [event.name for event in events] == [str(Path("out/old").resolve())]


def test_the_opening_of_a_descriptor_is_no_event():
    descriptor = os.open("a.py", os.O_RDONLY)
    with list_opened_files() as opened:
        os.fdopen(descriptor).close()
    assert opened == []


@pytest.mark.parametrize("hidden", [file_stream.paused, lambda: file_stream.LOCK], ids=["pause", "lock"])
def test_only_the_operations_of_one_thread_are_hidden(hidden):
    other = threading.Thread(target=Path("other").touch)
    with list_opened_files() as opened:
        with hidden():
            Path("own").touch()
            other.start()
            other.join()
        Path("later").touch()
    assert opened == ["other", "later"]


@pytest.mark.forks
def test_a_forked_child_does_not_wait_for_a_thread_of_its_parent():
    holds = threading.Event()
    has_forked = threading.Event()

    def hold():
        with file_stream.LOCK:
            holds.set()
            has_forked.wait()

    threading.Thread(target=hold, daemon=True).start()
    holds.wait()
    try:
        if not (child := os.fork()):
            os._exit(0 if file_stream.LOCK.acquire(blocking=False) else 1)
    finally:
        has_forked.set()
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.disables_hooks
def test_an_error_in_the_translation_disables_the_subscribers_and_fails_no_operation(monkeypatch):
    events = []
    with (
        subscribed(events.append, "open", feature="opens") as opens,
        subscribed(events.append, "os.remove", feature="removals") as removals,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(file_stream, "_translate", lambda *_: 1 / 0)
            Path("b").write_text("saved")
        assert Path("b").read_text() == "saved"
    assert (opens.guard.disabled, removals.guard.disabled, events) == (True, True, [])


def test_an_error_of_a_path_object_reaches_the_script_and_disables_nothing():
    class RemotePath:
        def __fspath__(self):
            raise RuntimeError("the download has failed")

    with subscribed(print, "shutil.copyfile") as copies, pytest.raises(RuntimeError, match="download"):
        shutil.copyfile(RemotePath(), "b")
    assert not copies.guard.disabled
