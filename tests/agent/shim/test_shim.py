"""A real shim, with the test as its agent: what it kills and removes, and what it leaves alone."""

import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from multiprocessing import shared_memory
from pathlib import Path

import pytest
from tests.support.agent.shim import Bench, living, play

from zrun.agent.host import cgroup
from zrun.agent.shim.client import ShimClient
from zrun.agent.shim.killing import KILL_LIMIT_S, should_give_up
from zrun.core.host import procfs, syscalls
from zrun.core.host.procfs import Proc
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, file_name

SHM = Path("/dev/shm")

ESCAPES = """
import os, subprocess, sys, time
subprocess.Popen(["setsid", "sleep", "300"])
subprocess.Popen(["bash", "-c", "python3 -c 'import time; time.sleep(301)' & wait"])
subprocess.Popen(["bash", "-c", "trap '' TERM INT HUP; while :; do sleep 1; done"], start_new_session=True)
if os.fork() == 0:  # a daemon: no parent, no session, no descriptors, no environment
    os.setsid()
    if os.fork() == 0:
        os.closerange(0, 64)
        os.execve("/bin/sleep", ["sleep", "302"], {})
    os._exit(0)
reader, writer = os.pipe()
if os.fork() == 0:  # a loader worker: in a write to a pipe whose read end it holds as well
    os.write(writer, b"x" * (1 << 20))
print("begun", flush=True)
time.sleep(303)
"""
"""Alive below the shim: this, setsid, bash, its child, the deaf bash and its sleep, the daemon, the writer."""
PROCESSES = 8


async def with_all_escaped(one: Bench) -> set[Proc]:
    await one.start()
    await one.run(ESCAPES)
    await one.until(lambda: len(one.family()) >= PROCESSES)
    return one.family()


def test_a_kill_reaches_processes_that_left_their_session_parent_descriptors_and_environment(tmp_path: Path) -> None:
    async def story(one: Bench) -> None:
        family = await with_all_escaped(one)
        assert (await one.kill())["left"] == []
        assert living(family) == set()

    play(tmp_path, story)


@pytest.mark.parametrize("means", ["cgroup", "session and mark"])
@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.long)])
def test_a_dead_or_stopped_shim_is_replaced_by_one_that_kills_its_process_tree(
    tmp_path: Path, number: int, means: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(one: Bench) -> None:
        one.more = ["--no-cgroup"] if means != "cgroup" else []
        family = await with_all_escaped(one)
        await one.until(one.unmarked)  # the daemon was seen
        os.kill(one.shim(), number)
        with monkeypatch.context() as patch:  # not while a shim starts, when it is silent too
            patch.setattr("zrun.agent.shim.client.SHIM_TIMEOUT_S", 6.0)
            await one.until(lambda: one.message("lost"), 20)
        await one.start()
        assert one.message("ready")["left"] == []
        assert living(family) == set()
        assert one.message("ready")["means"] in (means, "session and mark")  # not every machine lends cgroups

    play(tmp_path, story)


def test_snapshots_outlive_a_lease_kill_and_late_requests_start_nothing(tmp_path: Path) -> None:
    def snapshots(shim: int) -> set[str]:
        links = {os.path.realpath(handle) for handle in Path(f"/proc/{shim}/fd").iterdir()}
        return {link for link in links if any(file_name(0, kind) in link for kind in SNAPSHOT_SLOTS)}

    async def story(one: Bench) -> None:
        family = await with_all_escaped(one)
        link = one.link
        assert link is not None
        link.create_mirror_files([0])
        files = await one.until(lambda: len(found := snapshots(one.shim())) == len(SNAPSHOT_SLOTS) and found)
        one.heard.clear()
        one.beats.close()
        link.set_keepalive_timeout(0.5)
        link.set_keepalive_timeout = lambda _lease_s: None  # the stalled agent acknowledges nothing
        assert (await one.until(lambda: one.message("ending"), 20))["stood_s"] == 0.5
        await one.until(lambda: not living(family), 20)
        link.spawn("setup", ["sleep", "300"], {}, str(tmp_path), tmp_path / "late.log", None)
        await one.kill()
        assert not (tmp_path / "late.log").exists()
        assert snapshots(one.shim()) == files
        ShimClient.set_keepalive_timeout(link, 300.0)
        await one.run(ESCAPES)
        await one.until(lambda: len(one.family()) >= PROCESSES)

    play(tmp_path, story)


def test_a_shim_that_waits_for_a_stopped_one_ends_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both the agent and its shim are gone, but the shim holds the lock."""
    monkeypatch.setattr("zrun.agent.shim.client.SHIM_TIMEOUT_S", 600.0)  # or the old client could be what ends it

    async def story(one: Bench) -> None:
        family = await with_all_escaped(one)
        await one.until(one.unmarked)  # needed without a cgroup
        old, shim = one.link, one.shim()
        os.kill(shim, signal.SIGSTOP)
        one.link = None
        await one.start(secrets.token_hex(8))
        assert one.message("waiting")
        assert living(family) == set()
        await one.until(lambda: (now := procfs.read_stat(shim)) is None or not now.alive)
        assert old is not None
        await old.close()

    play(tmp_path, story)


def begin_other(folder: Path, mark: str) -> "subprocess.Popen[bytes]":
    argv = [sys.executable, "-c", "print('begun', flush=True); import time; time.sleep(300)"]
    return subprocess.Popen(argv, cwd=folder, env={**os.environ, "ZRUN_MARK": mark} if mark else None)


def test_unrelated_processes_are_never_signalled(tmp_path: Path) -> None:
    """The same name and folder, the mark of another job, of another run of this job, of a job whose name begins so."""

    async def story(one: Bench) -> None:
        await one.start()
        await one.run("print('begun', flush=True); import time; time.sleep(300)")
        mine, other = one.boot, secrets.token_hex(8)
        marks = ["", f"other-{one.job}/1/{mine}", f"{one.job}x/1/{mine}", f"{one.job}/1/{other}"]
        others = [begin_other(tmp_path, mark) for mark in marks]
        try:
            await one.kill()
            await one.start_again()
            assert [started.poll() for started in others] == [None] * len(others)
        finally:
            for started in others:
                started.kill()
                started.wait()

    play(tmp_path, story)


def test_a_reused_pid_is_not_signalled() -> None:
    with subprocess.Popen(["sleep", "300"]) as other:
        found = procfs.read_stat(other.pid)
        assert found is not None
        assert not syscalls.send(other.pid, signal.SIGKILL, found.started - 1)
        assert other.poll() is None
        assert syscalls.send(found.proc.pid, signal.SIGKILL, found.proc.started)
        assert other.wait(10) == -signal.SIGKILL


MAKES_THINGS = """
import ctypes, mmap, os, sys, tempfile, time, socket
from multiprocessing import resource_tracker, shared_memory
from pathlib import Path
from zrun.core import env
from zrun.core.hooks.patches import acquire
from zrun.watch.process import shm_tracking
from zrun.watch.rank.context import current_rank
resource_tracker.register = lambda *_: None
name = sys.argv[1] if len(sys.argv) > 1 else os.environ["NAME"]
env.put(env.SHM_DIR, os.environ["FOLDER"])
shm_tracking.install(acquire("shared-memory"), current_rank())
noted = shared_memory.SharedMemory(name + "-noted", create=True, size=1 << 20)
noted.close()
handle = os.open("/dev/shm/" + name + "-mapped", os.O_RDWR | os.O_CREAT, 0o600)
os.ftruncate(handle, 4096)
mapped = mmap.mmap(handle, 4096)
Path(f"/dev/shm/torch_{os.getpid()}_1_2").write_bytes(b"x" * 100)
os.mkdir("/dev/shm/" + name + "-folder")
Path("/dev/shm/" + name + "-folder/data").write_text("kept")
Path("/dev/shm/" + name + "-file").write_text("kept")
shared = shared_memory.SharedMemory(name + "-shared", create=True, size=4096)
place = tempfile.mkdtemp(prefix="pymp-", dir="/tmp")
listener = socket.socket(socket.AF_UNIX)
listener.bind(place + "/listener-1")
ctypes.CDLL(None).shmget(0, 8192, 0o1000 | 0o600)
print("begun", place, flush=True)
time.sleep(300)
"""


def system_v_segments() -> int:
    return len(Path("/proc/sysvipc/shm").read_text().splitlines())


def shared_by(job: str) -> list[str]:
    return sorted(path.name.removeprefix(job) for path in SHM.glob(f"{job}-*"))


def remove_kept(job: str) -> None:
    (SHM / f"{job}-file").unlink(missing_ok=True)
    shutil.rmtree(SHM / f"{job}-folder", ignore_errors=True)


def test_only_leftovers_of_killed_processes_are_removed_and_reported(tmp_path: Path) -> None:
    async def story(one: Bench) -> None:
        name = one.job
        await one.start()
        before = shared_memory.SharedMemory(f"{name}-before", create=True, size=4096)
        own = SHM / f"zrun-{one.job}-1-{one.boot[:4]}"
        own.mkdir()
        await one.run(MAKES_THINGS, NAME=name, FOLDER=str(own))
        user = shared_memory.SharedMemory(f"{name}-shared")
        segments = system_v_segments()
        try:
            swept = await one.kill()
            told = " ".join(swept["removed"])
            assert f"/dev/shm/{name}-noted (1.0 MiB)" in told
            assert f"/dev/shm/{name}-mapped" in told
            assert "/dev/shm/torch_" in told
            assert "temporary folder /tmp/pymp-" in told
            assert "System V shared memory" in told
            assert len(swept["removed"]) == 5
            assert system_v_segments() == segments - 1
            assert shared_by(name) == ["-before", "-file", "-folder", "-shared"]
        finally:
            for segment in (before, user):
                segment.close()
                segment.unlink()
            remove_kept(name)

    play(tmp_path, story)


FREEZERS = [folder for folder in cgroup.own_folders() if "freezer" in folder.parts and os.access(folder, os.W_OK)]


def test_a_process_that_is_exiting_is_waited_for_longer() -> None:
    assert [should_give_up(after_s, after_s) for after_s in (4.9, 5.0)] == [False, True]
    assert [should_give_up(after_s, 0.0) for after_s in (5.0, 299.0, 300.0)] == [False, False, True]


@pytest.mark.system("root", "unshare", "nsenter")
def test_a_slow_exit_is_awaited_and_a_writer_runs_meanwhile_and_ends_with_the_shim(tmp_path: Path) -> None:
    """The first process of a pid namespace stays in its exit until all others there have been reaped."""

    async def story(one: Bench) -> None:
        link = await one.start()
        await one.run("import os; os.execlp('unshare', 'unshare', '-pf', 'sh', '-c', 'echo begun; exec sleep 300')")
        (first,) = [proc for proc in one.family() if not procfs.children(proc.pid)]
        standby = ["bash", "-c", 'exec head -c 5 <&"$0" >heard']  # the shim appends its socket's descriptor
        link.start_standby(0, standby, dict(os.environ), str(tmp_path), tmp_path / "standby.log")
        await one.until((tmp_path / "heard").exists)
        with subprocess.Popen(["nsenter", "-p", "-t", str(first.pid), "sleep", "300"]) as reaper:  # noqa: ASYNC220
            try:
                await one.until(lambda: procfs.children(reaper.pid))
                reaper.send_signal(signal.SIGSTOP)
                one.heard.clear()
                link.kill(1)
                await one.until(lambda: any(thread.is_exiting for thread in procfs.read_threads(first.pid)))
                link.hurry_standbys()  # they have work to do during that exit
                await one.until(lambda: (tmp_path / "heard").read_text() == "hurry")
                link.start_writer(1, ["/bin/sleep", "300"], {}, str(tmp_path), tmp_path / "writer.log")
                writer = (await one.until(lambda: one.message("spawned")))["pid"]
                await one.until(lambda: one.heard.count({"said": "alive"}) > KILL_LIMIT_S + 2)
                assert not one.message("swept")
            finally:
                reaper.kill()
        assert (await one.until(lambda: one.message("swept")))["left"] == []
        assert [proc.pid for proc in one.family()] == [writer]
        await link.close()
        assert procfs.read_stat(writer) is None

    play(tmp_path, story)


if FREEZERS:  # where the machine lends one: what is frozen in it is in state D and outlives any signal

    def test_a_process_that_cannot_be_killed_is_named_within_the_limit_and_again_once_it_has_ended(
        tmp_path: Path,
    ) -> None:
        ice = cgroup.JobCgroup(FREEZERS[0] / f"zrun-test-{secrets.token_hex(4)}")

        async def story(one: Bench) -> None:
            await one.start()
            await one.run("print('begun', flush=True); import time; time.sleep(300)")
            (frozen,) = one.family()
            ice.folder.mkdir()
            (ice.folder / "cgroup.procs").write_text(str(frozen.pid))
            (ice.folder / "freezer.state").write_text("FROZEN")
            swept = await one.kill()
            assert [words.split(" (")[0] for words in swept["left"]] == [f"process {frozen.pid}"]
            assert "state D) cannot be killed" in swept["left"][0]
            assert (await one.kill())["left"] == swept["left"]
            ice.kill()  # lets it go, to die of the signal that waits for it
            freed = await one.until(lambda: one.message("freed"))
            assert freed["left"] == []

        try:
            play(tmp_path, story)
        finally:
            ice.kill()
            deadline = time.monotonic() + 5
            while not ice.remove() and time.monotonic() < deadline:
                time.sleep(0.02)


def test_a_log_that_cannot_be_opened_yet_blocks_the_child_and_not_the_shim(tmp_path: Path) -> None:
    async def story(one: Bench) -> None:
        link = await one.start()
        os.mkfifo(stalled := tmp_path / "stalled.log")  # opening it blocks until somebody reads
        link.start_standby(0, ["true"], {}, str(tmp_path), stalled)
        link.spawn("toy", ["/bin/true"], {}, str(tmp_path), stalled, None)
        child = (await one.until(lambda: one.message("spawned")))["pid"]
        assert (await one.kill())["left"] == []
        assert procfs.read_stat(child) is None

    play(tmp_path, story)


def test_a_program_that_cannot_start_is_reported_with_the_path_at_fault(tmp_path: Path) -> None:
    async def story(one: Bench) -> None:
        link, missing = await one.start(), str(tmp_path / "missing")
        for program, workdir, log in ((missing, ".", "log"), ("true", missing, "log"), ("true", ".", "missing/log")):
            one.heard.clear()
            link.spawn("toy", [program], dict(os.environ), workdir, tmp_path / log, None)
            link.start_standby(0, [program], dict(os.environ), workdir, tmp_path / log)
            assert (await one.until(lambda: one.message("not-spawned")))["path"].startswith(missing)
            assert missing in (await one.until(lambda: one.message("standby-gone")))["why"]
            assert not one.message("exited")

    play(tmp_path, story)


def test_a_child_does_not_inherit_the_signals_that_a_background_command_ignores(tmp_path: Path) -> None:
    async def story(one: Bench) -> None:
        previous = signal.signal(signal.SIGQUIT, signal.SIG_IGN)
        try:
            await one.start()
        finally:
            signal.signal(signal.SIGQUIT, previous)
        await one.run("import signal; open('seen', 'w').write(signal.getsignal(3).name); print('begun')")
        assert (tmp_path / "seen").read_text() == "SIG_DFL"

    play(tmp_path, story)
