"""Whatever a run does to the user's files, and however the drill ends, they are as before afterwards."""

import errno
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from zrun.drill import originals as module
from zrun.drill import protection
from zrun.drill.file_calls import FileCalls
from zrun.drill.originals import Originals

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
    calls = FileCalls(originals.before)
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
    assert originals.put_back(project.parent / "drills" / "one" / "files") == []
    assert contents(project) == before
    assert not originals.kept.exists()


def test_the_files_of_other_jobs_and_caches_stay(project: Path) -> None:
    originals, _ = run(project, "mkdir new cache; touch new/ours cache/download", project / "cache")
    (project / "new" / "theirs").touch()
    (project / "out" / "log.txt").write_text("edited meanwhile")
    aside = project.parent / "drills" / "one" / "files"
    originals.put_back(aside)
    assert [path.name for path in (project / "new").iterdir()] == ["theirs"]
    assert (project / "cache" / "download").exists()
    assert (project / "out" / "log.txt").read_text() == "edited meanwhile"
    assert [path.name for path in aside.rglob("ours")] == ["ours"]


def test_a_change_that_could_not_be_undone_is_refused(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "link", full)
    monkeypatch.setattr(module.shutil, "copy2", full)
    before = contents(project)
    originals, code = run(project, "rm out/last.pt")
    assert (code, contents(project)) == (1, before)
    assert "last.pt could not be kept (No space" in originals.refusal


def test_a_script_that_clears_everything_does_not_reach_the_originals(project: Path) -> None:
    before = contents(project)
    originals, _ = run(project, "rm -rf out ../drills")
    originals.put_back(project.parent / "aside")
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
    assert [path.read_text() for path in originals.kept.rglob("last.pt")] == ["last"]
