"""The viewer's output, signal handling and exit codes, against a fake coordinator."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from zrun.client import lookup
from zrun.core.errors import Exit
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import decode_status

MakeRun = Callable[..., RunFolder]
VIEWER = """
import signal, sys
from pathlib import Path
from zrun.cli.launcher import follow, polling
from zrun.client.lookup import Target
from zrun.cli.main import _report_error
from zrun.core.errors import ZrunError
from zrun.core.run_dir import RunFolder
polling.GONE_AFTER_S = 600.0 if "patient" in sys.argv else 0.5
folder = RunFolder(Path(sys.argv[1]))
if "terminal" in sys.argv:
    terminal = open(sys.argv[-1])  # a session's leader acquires the first that it opens
try:
    sys.exit(follow.Viewer(
        Target(folder.job, "gpt2", folder, sys.argv[3]), owns_job=sys.argv[2] == "owner", as_json="json" in sys.argv,
        preempt_signals=frozenset({signal.SIGTERM, signal.SIGUSR1}),
    ).run())
except ZrunError as error:
    sys.exit(_report_error(error))
"""


def until(what: str, check: Callable[[], Any], within_s: float = 120.0) -> Any:
    deadline = time.monotonic() + within_s
    while time.monotonic() < deadline:
        if found := check():
            return found
        time.sleep(0.01)
    raise AssertionError(f"{what}: not within {within_s} s")


class Watching:
    """A viewer process whose output can be waited for."""

    def __init__(self, folder: RunFolder, who: str = "owner", coordinator: str = "", *more: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", VIEWER, str(folder.root), who, coordinator, *more],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,  # without the terminal from which the tests may run
        )
        self.out: list[str] = []
        self.err: list[str] = []
        streams = ((self.process.stdout, self.out), (self.process.stderr, self.err))
        self._threads = [threading.Thread(target=self._read, args=pair) for pair in streams]
        for thread in self._threads:
            thread.start()

    @staticmethod
    def _read(stream: Any, into: list[str]) -> None:
        with stream:
            into.extend(iter(stream.readline, ""))

    def wait_for(self, text: str) -> None:
        until(f"{text!r} in {self.err + self.out}", lambda: any(text in line for line in self.err + self.out))

    def send(self, number: int) -> None:
        self.process.send_signal(number)

    def end(self) -> int:
        code = self.process.wait(20)
        for thread in self._threads:
            thread.join()
        return code


@pytest.fixture
def watch() -> Iterator[Callable[..., Watching]]:
    started: list[Watching] = []

    def begin(*arguments: Any) -> Watching:
        started.append(Watching(*arguments))
        return started[-1]

    yield begin
    for watching in started:
        watching.process.kill()
        watching.end()


@contextmanager
def lock(folder: RunFolder) -> Iterator[None]:
    import fcntl

    with folder.supervisor_lock.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.mark.long
@pytest.mark.parametrize(("state", "code"), [("SUCCEEDED", 0), ("FAILED", 100), ("STOPPED", 103), ("PREEMPTED", 105)])
def test_it_ends_with_the_code_of_the_state(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching], state: str, code: int
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    viewer = watch(folder)
    viewer.wait_for("RUNNING: 2 ranks")
    fake.finish(state)
    assert viewer.end() == code
    assert any(f"{state}: all done" in line for line in viewer.err)


def test_the_local_agent_not_having_joined_yet_is_not_reported(
    make_run: MakeRun, coordinator: Callable[..., Any], capsys: pytest.CaptureFixture[str]
) -> None:
    from zrun.cli.launcher.follow import Viewer

    waiting = "waiting for 1 node"
    folder = make_run("gpt2-0000aa")
    status = decode_status(coordinator(folder, state="PENDING", reason=waiting).status)
    viewer = Viewer(lookup.Target(folder.job, "gpt2", folder, ""), owns_job=True)
    before_start = time.monotonic()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as supervisor:
        viewer._start_supervisor(lambda: supervisor)
    after_start = time.monotonic()
    assert "dashboard: " in capsys.readouterr().err

    viewer._show(status, before_start + 1.9)
    assert waiting not in capsys.readouterr().err
    viewer._show(status, after_start + 2.0)
    assert waiting in capsys.readouterr().err


def test_it_shows_rank_0_over_attempts_and_the_last_lines_of_the_rank_that_failed(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching], write_log: Callable[..., None]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    write_log(folder, 1, 0, ["one"])
    write_log(folder, 1, 1, ["not shown"] * 40 + ["boom"])
    viewer = watch(folder)
    viewer.wait_for("[rank 0] one")
    incident = {
        "id": 1,
        "class": "crash",
        "rank": 1,
        "node": "a",
        "attempt": 1,
        "exception": "ValueError",
        "message": "bad sample",
        "step": 5,
        "batch": "e0-s000005-00000000",
        "where": "data.py:10",
        "because": ["rank 1 raised first"],
        "followed": [0],
    }
    fake.status = {**fake.status, "state": "RECOVERING", "reason": "rank 1 crashed", "incidents": [incident]}
    viewer.wait_for("[rank 1] boom")
    write_log(folder, 1, 0, ["last of attempt 1"])
    write_log(folder, 2, 0, ["two", "three"])
    fake.finish("FAILED", attempts=[{"attempt": 1, "outcome": "fault", "first_step": 1, "last_step": 5}])
    assert viewer.end() == Exit.FAILED
    rank0 = [line.strip() for line in viewer.out if "[rank 0]" in line]
    assert rank0 == ["[rank 0] one", "[rank 0] last of attempt 1", "[rank 0] two", "[rank 0] three"]
    block = "".join(viewer.err)
    for text in (
        "crash of rank 1 on node a: ValueError: bad sample",
        "data.py:10",
        "step 5",
        "rank 1 raised first",
        "logs/attempt-1/rank-1.jsonl",
        "zrun resume gpt2-0000aa",
    ):
        assert text in block


def test_ctrl_c_stops_gracefully_a_second_one_at_once_and_the_code_is_130(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    viewer = watch(folder)
    viewer.wait_for("RUNNING")
    viewer.send(signal.SIGINT)
    until("a stop", lambda: ("stop", {"signal": "INT"}) in fake.told)
    viewer.send(signal.SIGINT)
    until("a stop at once", lambda: ("stop", {"now": True}) in fake.told)
    fake.finish("STOPPED")
    assert viewer.end() == 130


def test_ctrl_c_at_a_terminal_says_so_and_a_later_term_asks_for_an_ordinary_stop(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    keyboard_fd, terminal_fd = os.openpty()
    with os.fdopen(keyboard_fd, "wb", buffering=0) as keyboard, os.fdopen(terminal_fd, "rb"):
        viewer = watch(folder, "owner", "", "terminal", os.ttyname(terminal_fd))
        viewer.wait_for("RUNNING")
        keyboard.write(b"\x03")
        until("a stop", lambda: ("stop", {"signal": "INT", "at_terminal": True}) in fake.told)
        viewer.send(signal.SIGTERM)
        until("an ordinary stop", lambda: ("stop", {}) in fake.told)
        fake.finish("STOPPED")
        assert viewer.end() == 130


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_term_and_the_jobs_own_signals_preempt(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching], number: int
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    fake.on_told = lambda what: fake.finish("PREEMPTED") if what == "preempt" else None
    viewer = watch(folder)
    viewer.wait_for("RUNNING")
    viewer.send(number)
    assert viewer.end() == Exit.PREEMPTED


def test_sighup_detaches_without_sending_a_command(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    viewer = watch(folder)
    viewer.wait_for("RUNNING")
    viewer.send(signal.SIGHUP)
    assert viewer.end() == Exit.NOT_FINISHED
    assert fake.told == []


def test_ctrl_c_only_detaches_from_a_coordinator_elsewhere(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    viewer = watch(folder, "guest", fake.address)
    viewer.wait_for("RUNNING")
    viewer.send(signal.SIGINT)
    assert viewer.end() == 130
    assert fake.told == []


def test_a_request_is_kept_while_the_coordinator_is_briefly_down(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    with lock(folder):
        viewer = watch(folder)
        viewer.wait_for("RUNNING")
        fake.stop()
        viewer.wait_for("the coordinator does not answer")
        viewer.send(signal.SIGINT)
        viewer.wait_for("stopping: sending SIGINT to the script")
        fake.start()
        viewer.wait_for("the coordinator is back")
        until("the request", lambda: ("stop", {"signal": "INT"}) in fake.told)
        fake.finish("STOPPED")
        viewer.wait_for("STOPPED: all done")
    assert viewer.end() == 130


def test_losing_both_coordinator_and_supervisor_is_reported_with_exit_1(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    (folder.root / "coordinator.log").write_text("Traceback\nKeyError: 'x'\n")
    viewer = watch(folder)
    viewer.wait_for("RUNNING")
    fake.stop()
    assert viewer.end() == Exit.OWN_FAILURE
    assert any("neither its coordinator nor its supervisor is alive" in line for line in viewer.err)
    assert any("KeyError: 'x'" in line for line in viewer.err)
    assert any("zrun resume gpt2-0000aa" in line for line in viewer.err)


def test_a_verdict_written_while_the_coordinator_was_gone_counts(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    viewer = watch(folder, "owner", "", "patient")
    viewer.wait_for("RUNNING")
    fake.stop()
    fake.finish("STOPPED", exit_code=104)
    assert viewer.end() == Exit.TIMED_OUT


def test_with_json_stdout_holds_the_verdict_alone(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching], write_log: Callable[..., None]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    write_log(folder, 1, 0, ["one"])
    viewer = watch(folder, "owner", "", "json")
    viewer.wait_for("[rank 0] one")
    fake.finish("SUCCEEDED")
    assert viewer.end() == 0
    assert json.loads("".join(viewer.out))["state"] == "SUCCEEDED"


def test_it_waits_until_the_supervisor_has_gone(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    fake = coordinator(folder)
    with lock(folder):
        viewer = watch(folder)
        viewer.wait_for("RUNNING")
        fake.finish("SUCCEEDED")
        viewer.wait_for("SUCCEEDED: all done")
        assert viewer.process.poll() is None
        assert lookup.is_supervised(folder)
    assert viewer.end() == 0


def test_notices_are_printed_once(
    make_run: MakeRun, coordinator: Callable[..., Any], watch: Callable[..., Watching]
) -> None:
    folder = make_run("gpt2-0000aa")
    failed = [{"step": 4, "error": "No space left"}]
    fake = coordinator(folder, warnings=["no /dev/shm"], save_failures=failed)
    viewer = watch(folder)
    viewer.wait_for("the save of step 4 failed: No space left")
    fake.finish("SUCCEEDED")
    assert viewer.end() == 0
    assert sum("warning: no /dev/shm" in line for line in viewer.err) == 1
    assert sum("No space left" in line for line in viewer.err) == 1


@pytest.mark.parametrize("polled_in_time", [True, False])
def test_the_cause_of_a_restart_is_printed_once(make_run, capsys, polled_in_time):
    from zrun.cli.launcher.follow import Viewer

    folder = make_run("gpt2-0000aa", state="RUNNING")
    viewer = Viewer(lookup.Target(folder.job, "gpt2", folder, ""), owns_job=True)
    cause = "rank 1: killed by SIGKILL"
    incidents = [{"attempt": 1, "headline": cause}]
    viewer._show(decode_status({"state": "RUNNING", "attempt": 1}), 0)
    if polled_in_time:
        for reason in (cause, f"{cause}; waiting for the workers", f"{cause}: restart 1"):
            viewer._show(
                decode_status({"state": "RECOVERING", "reason": reason, "attempt": 1, "incidents": incidents}), 1
            )
    for state in ("STARTING", "RUNNING"):
        viewer._show(decode_status({"state": state, "attempt": 2, "incidents": incidents}), 2)
    assert capsys.readouterr().err.count(f"RECOVERING: {cause}") == 1


def test_a_launch_does_not_repeat_a_warning_of_its_command(make_run, coordinator, capsys, monkeypatch):
    from zrun.cli.launcher import follow

    host = make_run("tool-0000aa")
    launch = make_run("tool-sft-0000aa")
    coordinator(host, warnings=["rank 0: accelerate is too new"])
    coordinator(launch, warnings=["rank 0: accelerate is too new", "rank 0: so is torch"], state="SUCCEEDED")
    monkeypatch.setattr(follow, "wait_for_coordinator", lambda *_: None)
    viewer = follow.Viewer(
        lookup.Target(launch.job, "tool-sft", launch), owns_job=False, start=lambda: None, host_run_folder=host
    )
    assert viewer.run() == 0
    printed = [line for line in capsys.readouterr().err.splitlines() if "warning" in line]
    assert printed == ["zrun: warning: rank 0: so is torch"]


def test_a_signal_that_comes_twice_is_announced_in_one_line(make_run, capsys):
    from zrun.cli.launcher.follow import Viewer

    folder = make_run("gpt2-0000aa", state="RUNNING")
    viewer = Viewer(lookup.Target(folder.job, "gpt2", folder, ""), owns_job=True)
    viewer._on_signal(signal.SIGTERM)
    viewer._on_signal(signal.SIGTERM)
    stopping = {"state": "STOPPING", "reason": "external SIGTERM received on a", "reason_code": "stop-requested"}
    viewer._show(decode_status(stopping | {"attempt": 1}), 0)
    assert len(capsys.readouterr().err.splitlines()) == 1
    reason = "preemption requested by SIGTERM; SIGTERM waits up to 20 s for the script's next save"
    viewer._show(decode_status({"state": "STOPPING", "reason": reason, "attempt": 1}), 1)
    assert reason in capsys.readouterr().err


def test_a_signal_is_passed_on_before_the_run_directory_is_read(make_run, monkeypatch):
    from zrun.cli.launcher import follow, stopping

    done = []
    monkeypatch.setattr(stopping.JobStopper, "send_pending", lambda _: done.append("sent"))
    monkeypatch.setattr(stopping, "running_launch", lambda _: done.append("read"))
    folder = make_run("gpt2-0000aa", state="RUNNING")
    follow.Viewer(lookup.Target(folder.job, "gpt2", folder, ""), owns_job=True)._on_signal(signal.SIGTERM)
    assert done == ["sent", "read"]


def test_a_rank_warning_is_printed_once(make_run, capsys):
    from zrun.cli.launcher.follow import Viewer

    folder = make_run("gpt2-0000aa", state="RUNNING")
    viewer = Viewer(lookup.Target(folder.job, "gpt2", folder, ""), owns_job=True)
    viewer._display.show_line({"rank": 0, "msg": "zrun: warning: saves are slow"})
    viewer._show(decode_status({"state": "RUNNING", "attempt": 1, "warnings": ["rank 0: saves are slow"]}), 0)
    assert "".join(capsys.readouterr()).count("saves are slow") == 1


def test_a_warning_that_many_ranks_share_is_printed_once(capsys):
    from zrun.cli.launcher.follow import Viewer

    viewer = Viewer(lookup.Target("gpt2-0000aa", "gpt2", None), owns_job=True)
    viewer._skip_past(decode_status({"warnings": ["rank 3 is old"]}))
    warnings = ["rank 4 is old", *(f"rank {rank}: shared" for rank in range(64)), "rank 12: its own"]
    viewer._show(decode_status({"state": "SUCCEEDED", "warnings": warnings}), 0)
    assert capsys.readouterr().err == "zrun: warning: rank 0: shared\nzrun: warning: rank 12: its own\n"


@pytest.mark.parametrize("gives_way", [False, True])
def test_a_run_that_gives_way_to_a_new_one_prints_no_verdict(capsys, gives_way):
    from zrun.cli.launcher.follow import Viewer

    viewer = Viewer(lookup.Target("gpt2-0000aa", "gpt2", None), owns_job=True, should_omit_verdict=lambda: gives_way)
    assert viewer._end({"job": "gpt2-0000aa", "state": "FAILED"}, None) == 100
    assert (capsys.readouterr().err == "") is gives_way


def recovery_lines(capsys, stage_s, nodes=("a",)):
    from zrun.cli.launcher.follow import Viewer

    viewer = Viewer(lookup.Target("gpt2-0000aa", "gpt2", None), owns_job=True)
    incidents, attempts = [{"attempt": 1, "headline": "killed"}], [{"nodes": ["a"]}, {"nodes": list(nodes)}]
    stages = [
        (1, "RECOVERING", "killed; waiting for the workers on a to exit", "awaiting-exits"),
        (1, "RECOVERING", "killed: restart 1", None),
        (2, "STARTING", "attempt 2", None),
        (2, "RUNNING", "no step seen yet", "no-step-seen"),
        (2, "RUNNING", "resumed", None),
    ]
    for index, (attempt, state, reason, code) in enumerate(stages):
        status = {"state": state, "reason": reason, "reason_code": code, "attempt": attempt, "incidents": incidents}
        for now in (index * stage_s, (index + 1) * stage_s):
            viewer._show(decode_status(status | {"attempts": attempts[:attempt]}), now)
    return [line.split(" ", 2)[2] for line in capsys.readouterr().err.splitlines()]


def test_a_recovery_prints_its_cause_and_the_resume_and_between_them_only_what_is_slow_or_new(capsys):
    cause, start, resume = "RECOVERING: killed", "STARTING: attempt 2", "RUNNING: resumed"
    assert recovery_lines(capsys, 4.9) == [cause, resume]
    assert recovery_lines(capsys, 1, nodes=["b"]) == [cause, start, "RUNNING: no step seen yet", resume]
    slow = ["RECOVERING: waiting for the workers on a to exit", "RECOVERING: restart 1"]
    assert recovery_lines(capsys, 5) == [cause, *slow, start, "RUNNING: no step seen yet", resume]


def test_a_resumed_command_shows_only_new_events(make_run, coordinator, write_log, capsys, monkeypatch):
    from zrun.cli.launcher.follow import Viewer

    def follow(viewer, _signals):
        new = {"incidents": [crash, crash | {"id": 2, "attempt": 2, "rank": 0, "headline": "new crash"}]}
        risks = {"resume_risks": [*past["resume_risks"], {"code": "b", "what": "new risk"}]}
        viewer._show(decode_status(past | new | risks | {"state": "RUNNING", "attempt": 3}), 1)

    crash = {"id": 1, "attempt": 1, "rank": 1, "headline": "old crash"}
    past = {
        "attempt": 1,
        "incidents": [crash],
        "resume_risks": [{"code": "a", "what": "old risk"}],
        "save_failures": [{"step": 4, "error": "old error"}],
    }
    folder = make_run("gpt2-0000aa", state="PREEMPTED", **past)
    write_log(folder, 1, 1, ["old traceback"])
    coordinator(folder)
    monkeypatch.setattr(Viewer, "_follow", follow)
    Viewer(lookup.Target(folder.job, "gpt2", folder), owns_job=False, has_earlier_attempts=True).run()
    shown = "".join(capsys.readouterr())
    assert ("RECOVERING: new crash" in shown, "new risk" in shown, " old " in shown) == (True, True, False)
