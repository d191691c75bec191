"""Whatever a run does to the user's files, and however the drill ends, they are as before afterwards."""

import errno
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import pytest

from zrun.drill import copies, protection
from zrun.drill.file_calls import FileCalls
from zrun.drill.originals import Originals
from zrun.drill.undo import put_back

if obstacle := protection.find_obstacle():
    pytest.skip(obstacle, allow_module_level=True)

CHANGES = {
    "rotation": "mkdir out/tmp; echo new > out/tmp/w; mv out/tmp out/checkpoint-3; rm -r out/checkpoint-1",
    "in place": "echo new > out/last.pt; echo more >> out/log.txt; truncate -s 1 out/checkpoint-1/w",
    "through a link": "echo new > out/latest/w; ln -sfn checkpoint-1 out/latest; ln out/log.txt x; echo new > x",
    "replaced": "echo new > tmp; mv tmp out/last.pt; echo newer > out/last.pt; cp out/log.txt out/checkpoint-2/w",
    "renamed, then written": "mv out/last.pt out/old.pt; echo new > out/old.pt; mv out moved; echo new > moved/log.txt",
    "changed, then moved": "rm out/checkpoint-1/w; touch out/checkpoint-1/new; mkdir out/more; mv out moved",
    "cleared": "rm -rf out; mkdir -p out/checkpoint-1; echo new > out/checkpoint-1/w",
    "moved and back": "mv out moved; mv moved out; rmdir out || true; mkdir -p out deep/er; touch deep/er/file",
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    out = tmp_path / "project" / "out"
    for number in (1, 2):
        (out / f"checkpoint-{number}").mkdir(parents=True)
        (out / f"checkpoint-{number}" / "w").write_text(f"weights {number}")
        os.utime(out / f"checkpoint-{number}", (number, number))
    (out / "last.pt").write_text("last")
    (out / "best.pt").hardlink_to(out / "last.pt")
    (out / "log.txt").write_text("log")
    (out / "latest").symlink_to("checkpoint-2")
    (tmp_path / "drills" / "one").mkdir(parents=True)
    return out.parent


def contents(folder: Path, *, times: bool = True) -> dict[str, object]:
    found: dict[str, object] = {}
    for path in folder.rglob("*"):
        content = path.readlink() if path.is_symlink() else path.read_text() if path.is_file() else None
        found[str(path.relative_to(folder))] = content, times and path.lstat().st_mtime_ns
    return found


def run(project: Path, script: str, *exempt: Path) -> tuple[Originals, int]:
    originals = Originals(project.parent / "drills" / "one", exempt)
    calls = FileCalls(originals.prepare_for_change)
    code = calls.start(lambda: subprocess.Popen(["bash", "-ec", script], cwd=project)).wait()
    calls.close()
    return originals, code


@pytest.mark.parametrize("other_disk", [False, True])
@pytest.mark.parametrize("name", CHANGES)
def test_every_change_is_undone(project: Path, name: str, other_disk: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_across(call):
        def across(source, target, **options):
            if ("drills" in Path(source).parts) != ("drills" in Path(target).parts):
                raise OSError(errno.EXDEV, "another file system")
            return call(source, target, **options)

        return across

    if other_disk:
        monkeypatch.setattr(os, "link", refuse_across(os.link))
        monkeypatch.setattr(Path, "rename", refuse_across(os.rename))
    before = contents(project)
    originals, code = run(project, CHANGES[name])
    assert (code, contents(project) != before) == (0, True)
    assert put_back(originals.journal, project.parent / "drills" / "one" / "files") == []
    assert contents(project) == before
    assert not originals.journal.originals_dir.exists()


def test_the_files_of_other_jobs_and_caches_stay(project: Path) -> None:
    originals, _ = run(project, "mkdir new cache; touch new/ours cache/download", project / "cache")
    (project / "new" / "theirs").touch()
    (project / "out" / "log.txt").write_text("edited meanwhile")
    aside = project.parent / "drills" / "one" / "files"
    put_back(originals.journal, aside)
    assert [path.name for path in (project / "new").iterdir()] == ["theirs"]
    assert (project / "cache" / "download").exists()
    assert (project / "out" / "log.txt").read_text() == "edited meanwhile"
    assert [path.name for path in aside.rglob("ours")] == ["ours"]


def test_a_change_that_could_not_be_undone_is_refused(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "link", full)
    monkeypatch.setattr(copies.shutil, "copy2", full)
    before = contents(project)
    originals, code = run(project, "rm out/last.pt")
    assert (code, contents(project)) == (1, before)
    assert (originals.refusal.errno, originals.refusal.filename) == (errno.ENOSPC, str(project / "out/last.pt"))


def test_a_script_that_clears_everything_does_not_reach_the_originals(project: Path) -> None:
    before = contents(project)
    originals, _ = run(project, "rm -rf out ../drills")
    put_back(originals.journal, project.parent / "aside")
    assert contents(project) == before


DRILL = """
import subprocess, sys
from pathlib import Path
from zrun.drill import protection

def work():
    with protection.protected(Path("../drills/one"), "run", ()) as start:
        job = start(lambda: subprocess.Popen(["bash", "-c", sys.argv[1]]))
        try:
            job.wait()
        finally:
            job.kill()
    return 0

protection.in_keeper(work)
"""


def start_drill(project: Path) -> tuple[subprocess.Popen[str], list[psutil.Process]]:
    script = f"{CHANGES['rotation']}; {CHANGES['in place'].partition(';')[0]}; echo changed; exec sleep 600"
    drill = subprocess.Popen([sys.executable, "-c", DRILL, script], cwd=project, stdout=subprocess.PIPE, text=True)
    assert drill.stdout.readline() == "changed\n"
    return drill, psutil.Process(drill.pid).children(recursive=True)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_the_files_are_put_back_however_the_command_is_ended(project: Path, number: signal.Signals) -> None:
    before = contents(project)
    drill, _ = start_drill(project)
    drill.send_signal(number)
    drill.communicate(timeout=60)  # the keeper has the pipe too
    assert contents(project) == before


def test_the_next_drill_puts_the_files_back_if_every_process_was_killed(project: Path) -> None:
    before = contents(project, times=False)
    drill, descendants = start_drill(project)
    for process in descendants:
        process.kill()
    drill.communicate(timeout=60)
    assert contents(project, times=False) != before
    with protection.only_drill(project.parent / "drills", print):
        assert contents(project, times=False) == before


def test_what_a_real_job_has_written_after_a_killed_drill_stays(project: Path) -> None:
    originals, _ = run(project, "echo drill > out/last.pt; echo drill > out/new.pt; rm out/log.txt")
    for name in ("last.pt", "new.pt"):
        (project / "out" / name).write_text("real")
        os.utime(project / "out" / name, (time.time() + 60,) * 2)
    with (
        pytest.raises(protection.UnprotectedError, match=r"last\.pt has been changed since"),
        protection.only_drill(project.parent / "drills", print),
    ):
        pass
    assert [(project / "out" / name).read_text() for name in ("last.pt", "new.pt", "log.txt")] == [
        "real",
        "real",
        "log",
    ]
    assert [path.read_text() for path in originals.journal.originals_dir.rglob("last.pt")] == ["last"]


def identities(folder: Path) -> dict[str, object]:
    statuses = {path: path.lstat() for path in folder.rglob("*") if not copies.is_folder(path)}
    return {
        str(path): (one.st_ino, one.st_uid, one.st_gid, one.st_mode, one.st_nlink) for path, one in statuses.items()
    }


@pytest.fixture(params=["same disk", "other disk"])
def anywhere(request: pytest.FixtureRequest, project: Path):
    """Returns the project, or a copy of it in shared memory. As root, its files are another user's."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        place = project
        if request.param == "other disk":
            place = Path(shutil.move(project, other))
            (place / "out/best.pt").unlink()
            (place / "out/best.pt").hardlink_to(place / "out/last.pt")
            project.symlink_to(place)
        for path in place.rglob("*") if os.getuid() == 0 else ():
            os.chown(path, 65534, 65534, follow_symlinks=False)
        yield place


@pytest.mark.parametrize("name", CHANGES)
def test_the_same_files_return_with_their_owners_and_links(project: Path, anywhere: Path, name: str) -> None:
    before = contents(anywhere), identities(anywhere), (anywhere / "out").stat().st_uid
    originals, code = run(project, CHANGES[name])
    assert (code, put_back(originals.journal, project.parent / "aside")) == (0, [])
    assert (contents(anywhere), identities(anywhere), (anywhere / "out").stat().st_uid) == before
    assert not any(store.exists() for store in originals.journal.stores)


def test_a_file_that_is_only_opened_for_writing_is_not_touched(project: Path, anywhere: Path) -> None:
    before = (anywhere / "out/last.pt").stat()
    originals, _ = run(project, "cat <> out/last.pt")
    put_back(originals.journal, aside := project.parent / "aside")
    after = (anywhere / "out/last.pt").stat()
    assert (after.st_ino, after.st_ctime_ns, aside.exists()) == (before.st_ino, before.st_ctime_ns, False)


def test_a_write_that_keeps_the_size_and_the_time_is_undone(project: Path, anywhere: Path) -> None:
    script = "touch -r out/last.pt time; printf LA 1<> out/last.pt; touch -cr time out/last.pt"
    with (anywhere / "out/best.pt").open() as reader:
        originals, _ = run(project, script)
        put_back(originals.journal, aside := project.parent / "aside")
        assert reader.read() == "last"
    assert [path.read_text() for path in aside.rglob("last.pt")] == ["LAst"]


def make_huge(path: Path) -> os.stat_result:
    """It is sparse, and takes no space."""
    path.write_text("tokens")
    os.truncate(path, 2 * copies.MOST_BYTES)
    return path.stat()


def test_a_huge_file_that_the_run_could_write_in_place_is_refused(project, anywhere, monkeypatch) -> None:
    monkeypatch.setattr(protection, "_end_descendants", lambda: None)  # here those are the servers of other tests
    before = make_huge(anywhere / "tokens.bin")
    with (
        pytest.raises(protection.UnprotectedError, match=r"tokens\.bin.*too large to copy: 2\.0 GiB") as refused,
        protection.protected(project.parent / "drills/one", "run", ()) as start,
    ):
        start(lambda: subprocess.run(["bash", "-c", "echo new 1<> tokens.bin"], cwd=project, check=False))
    assert "read-only" in refused.value.hint
    assert (anywhere / "tokens.bin").stat().st_ctime_ns == before.st_ctime_ns


def test_the_limit_is_for_all_copies_together(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "MOST_BYTES", 6)
    originals, code = run(project, "echo >> out/last.pt; echo >> out/best.pt; echo >> out/log.txt")
    assert (code, Path(originals.refusal.filename).name) == (1, "log.txt")


@pytest.mark.parametrize(
    "script", ["echo new > big.pt; echo more >> big.pt", "rm big.pt", "mv big.pt old.pt; echo new > old.pt"]
)
def test_a_huge_file_that_is_overwritten_or_deleted_needs_no_copy(project: Path, anywhere: Path, script: str) -> None:
    before = make_huge(anywhere / "big.pt")
    names = identities(anywhere)
    originals, code = run(project, script)
    assert (code, put_back(originals.journal, project.parent / "aside")) == (0, [])
    after = (anywhere / "big.pt").stat()
    assert (identities(anywhere), after.st_size, after.st_mtime_ns) == (names, before.st_size, before.st_mtime_ns)


KILLED = """
import os, subprocess, sys, threading
from pathlib import Path
from zrun.drill import protection

left = int(sys.argv[2])

def die_at_call(frame, event, function):
    global left
    if event == "c_call" and function.__name__ in {"write", "link", "rename", "replace", "unlink", "rmdir", "sendfile"}:
        left -= 1
        if left < 0:
            os._exit(9)

threading.setprofile(die_at_call)
sys.setprofile(die_at_call)
drills = Path(sys.argv[3])
with protection.only_drill(drills, len), protection.protected(drills / "one", "run", ()) as start:
    start(lambda: subprocess.Popen(["bash", "-ec", sys.argv[1]])).wait()
"""


@pytest.mark.long
def test_a_kill_at_any_file_operation_loses_nothing(project: Path, anywhere: Path) -> None:
    script = "echo new >> out/last.pt; mv out/last.pt out/old.pt; echo new > out/log.txt; mv out/checkpoint-1 moved"
    drills = project.parent / "drills"
    before = contents(anywhere, times=False), identities(anywhere)
    for calls in range(200):
        command = [sys.executable, "-c", KILLED, script, str(calls), str(drills)]
        # The pipes close only once the shell has ended too.
        code = subprocess.run(command, cwd=project, capture_output=True, check=False).returncode
        with protection.only_drill(drills, len):
            shutil.rmtree(drills / "one")
        assert (contents(anywhere, times=False), identities(anywhere)) == before, calls
        if code != 9:
            break
        (drills / "one").mkdir()
    assert (code, calls > 20) == (0, True)


def test_an_old_file_that_the_user_has_moved_in_after_a_kill_stays(project: Path, anywhere: Path) -> None:
    originals, _ = run(project, CHANGES["rotation"])
    os.utime(originals.journal.path, (time.time() - 60,) * 2)
    (added := anywhere / "out/checkpoint-3/notes").write_text("the user's")
    for file in added.parent.iterdir():
        os.utime(file, (1, 1))
    with protection.only_drill(project.parent / "drills", print):
        assert (added.read_text(), (anywhere / "out/checkpoint-1/w").read_text()) == ("the user's", "weights 1")


def test_the_journal_of_an_earlier_release_is_undone(project: Path) -> None:
    log = project / "out/log.txt"
    folder = project.parent / "drills/one"
    (place := folder / "originals" / log.relative_to("/")).parent.mkdir(parents=True)
    log.rename(place)
    log.write_text("drill")
    (folder / "changes.jsonl").write_text(f'{{"path": "{log}", "was": "kept", "folder_time": 1}}\n')
    with protection.only_drill(folder.parent, print):
        assert log.read_text() == "log"
