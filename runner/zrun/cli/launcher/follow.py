"""Follows a job in the terminal, turns signals into stop or preempt requests, and prints the verdict.

The job does not depend on the viewer: killing it is equivalent to closing the terminal.

The *viewer* is the `zrun` command while it shows a job. Its helpers are in polling.py, which fetches the status,
stopping.py, which sends the requests, and output/state_lines.py, which prints the changes of state.
"""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from zrun.cli.launcher.debug_console import DebugConsole
from zrun.cli.launcher.ending import find_better_hint, print_verdict
from zrun.cli.launcher.passthrough import Passthrough
from zrun.cli.launcher.polling import CoordinatorPoller
from zrun.cli.launcher.stopping import JobStopper
from zrun.cli.launcher.task_job import JoinListener
from zrun.cli.output import console
from zrun.cli.output.display import Display, notice_key
from zrun.cli.output.notices import collect_notices
from zrun.cli.output.rank_output import LocalRanks, RankLines
from zrun.cli.output.resume_notice import ResumeNotice
from zrun.cli.output.state_lines import StateLines
from zrun.cli.output.tunnel import tunnel_advice
from zrun.cli.output.verdict import command_exit_status
from zrun.client.disk_use import without_deleted
from zrun.client.job import final_code
from zrun.client.lookup import Target, is_supervised
from zrun.client.stored import read_launches, read_supervisor
from zrun.core.errors import Exit, ZrunError
from zrun.core.host.deleted_files import is_missing
from zrun.core.host.syscalls import send
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.decisions.views.decoding import StatusView, decode_status
from zrun.launch import slurm_runs
from zrun.launch.node_access import JoinWatch
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.supervisor import pid1
from zrun.launch.supervisor.guest import GuestSupervisor
from zrun.launch.supervisor.start import StartedSupervisor, wait_for_coordinator, wait_for_end
from zrun.launch.task_signals import TaskSignals

POLL_S: Final = 0.25
DRAIN_S: Final = 2.0
"""After the job's end, the longest time spent on the ranks' remaining output."""
RESTORE_S: Final = 3.0
"""How much longer to wait for the verdict of a run whose directory was deleted."""


@dataclass(slots=True)
class Viewer:
    """Follows one job. If `owns_job` is set, Ctrl-C and SIGTERM act on the job; otherwise they only end the viewer.

    `run` starts the supervisor if asked to, and enters the loop in `_follow`. Each turn handles signals and prints the
    ranks' new lines. Less often, it polls the job's status and shows what is new in it. A final state leads to `_end`,
    which prints the verdict.
    """

    target: Target
    owns_job: bool

    # What signals do
    preempt_signals: frozenset[int] = frozenset({signal.SIGTERM})
    passed_signals: frozenset[int] = frozenset()
    """Further signals that end the job. If zrun does not save for the script, it gets that signal and not SIGTERM."""
    srun_task_signals: TaskSignals | None = None
    """Set if the script is a task of srun."""
    join_listener: JoinListener | None = None
    """Set for the own job of one of srun's several tasks. That is announced only once it is seen to stay apart."""
    asks_slurm_on_sigterm: bool = False
    """On SIGTERM, ask Slurm whether the job was cancelled or preempted."""

    # Where the job runs, and how it is started and shown
    outside_allocation: bool = False
    """The job runs in a Slurm allocation, and this viewer outside it. It asks Slurm if the coordinator is silent."""
    as_json: bool = False
    heading: str = ""
    """The text that announces the job. It is printed in one line with the dashboard's address."""
    start: Callable[[], StartedSupervisor] | None = None
    """Starts the supervisor, if needed. Called after the signal handlers are installed."""
    detach: bool = False
    """Return as soon as the coordinator responds."""
    has_earlier_attempts: bool = False
    """The job had attempts before this launch: their output and events are not shown again."""
    shown_ranks: LocalRanks | None = None
    """Whose output to show instead of rank 0's."""
    output_passthrough: Passthrough | None = None
    """Passes the ranks' streams through, in place of their prefixed lines and the progress line."""
    join_watch: JoinWatch | None = None
    """Stops the job if its other nodes will not come."""
    should_omit_verdict: Callable[[], bool] | None = None
    """Returns whether to omit the verdict, because another run, such as one that replaces this, tells the outcome."""
    host_run_folder: RunFolder | None = None
    """The *host* job, such as `zrun bash train.sh`, if this launch runs inside it. Both viewers share the terminal."""

    _supervisor: StartedSupervisor | None = None
    _debugger: DebugConsole | None = None
    _is_announcement_held: bool = False
    _resume_notice: ResumeNotice = field(default_factory=ResumeNotice)
    _display: Display = field(init=False)
    _poller: CoordinatorPoller = field(init=False)
    _stopper: JobStopper = field(init=False)
    _state_lines: StateLines = field(init=False)

    def __post_init__(self) -> None:
        self._display = Display(output_passthrough=self.output_passthrough, data_on_stdout=self.as_json)
        self._poller = CoordinatorPoller(self.target, self._display, outside_allocation=self.outside_allocation)
        self._stopper = JobStopper(self.target, self._display, self._poller)
        self._state_lines = StateLines(self._display, self._stopper.is_stop_known)

    def run(self) -> int:
        """Follow the job and return its exit code. Raises ZrunError if its coordinator and supervisor are gone.

        Raises TaskJoins if the job is to be replaced by that of all of srun's tasks.
        """
        if self.target.folder is not None:
            self._connect_to_ranks(self.target.folder)
        if self.has_earlier_attempts:
            self._skip_past(self.target.read_verdict())

        handled = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, *self.preempt_signals, *self.passed_signals}
        if self.srun_task_signals is not None:
            handled.update(WARNINGS)
        with SignalQueue(handled) as signals:
            try:
                if self.start is not None:
                    self._start_supervisor(self.start)
                else:
                    self._announce()
                if self.detach and self._may_detach():
                    return self._detach()
                code = self._follow(signals)
                if self.owns_job:
                    signals.protect_exit_code(code)  # srun's SIGTERM must not turn it into 143
                return code
            finally:
                self._display.progress.clear()

    def _connect_to_ranks(self, folder: RunFolder) -> None:
        """Prepare to show the ranks' logs, and the prompt of a rank that enters the debugger."""
        self._display.rank_lines = RankLines(folder, ranks=self.shown_ranks)
        if self.has_earlier_attempts:
            self._display.rank_lines.seek_to_end()
        # The debugger reads this process's stdin, and quits at its end. So a viewer that does not own the job
        # connects to it only from a terminal.
        if self.owns_job or os.isatty(0):
            self._debugger = DebugConsole(folder, sys.stderr if self.as_json else sys.stdout)

    def _start_supervisor(self, start: Callable[[], StartedSupervisor]) -> None:
        self._supervisor = start()
        if self.output_passthrough is not None:
            self.output_passthrough.serve_job(self.target.job, self._supervisor.pid)
        self._is_announcement_held = self.join_listener is not None and not self.has_earlier_attempts
        wait_for_coordinator(self.target, self._supervisor, self._announce)
        self._state_lines.note_start(time.monotonic())
        self._skip_warnings_of_host()

    def _announce(self) -> None:
        """Print the first line, with the dashboard's address."""
        if self._is_announcement_held:
            return
        parts = [self.heading] if self.heading else []
        # A guest is a launch inside a host job. It uses the host's coordinator, whose address was printed already.
        if not isinstance(self._supervisor, GuestSupervisor):
            address = self._poller.client().address
            login_hint = f"{address} (`zrun dashboard {self.target.job}` logs you in)"
            parts.append(
                f"dashboard: {self._poller.client().dashboard_login_url if sys.stderr.isatty() else login_hint}"
            )
            parts += tunnel_advice(address)
        self._display.message("; ".join(parts))

    def _skip_past(self, past: StatusView) -> None:
        """Note as shown what happened before this command."""
        self._state_lines.skip_past(past, has_new_coordinator=not self.target.coordinator)
        if self._display.rank_lines is not None:
            closed = [incident for incident in past["incidents"] if not incident["open"]]
            # Each incident's lines are yielded only once, so discarding them here keeps them from being shown later.
            list(self._display.rank_lines.tail_failed_ranks(closed))
        self._display.shown_notices.update(map(notice_key, collect_notices(past)))

    def _skip_warnings_of_host(self) -> None:
        """Do not repeat the warnings that the host's viewer has printed to this terminal.

        The host's command and this launch's ranks often import the same libraries, and so cause the same warnings.
        """
        if self.host_run_folder is not None:
            with suppress(ZrunError):
                warnings = Target(self.host_run_folder.job, "", self.host_run_folder).status()["warnings"]
                self._display.shown_notices.update(notice_key(f"warning: {text}") for text in warnings)

    def _may_detach(self) -> bool:
        """False if zrun is process 1, because exiting would stop the container and the job."""
        if (self.owns_job or self.start is not None) and pid1.parent_is_init():
            self._display.message("not detaching: zrun is process 1, so exiting would stop the container")
            return False
        return True

    def _detach(self) -> int:
        job = self.target.job
        console.say(f"zrun: follow it with `zrun logs -f {job}`, stop it with `zrun stop {job}`")
        if self.as_json:
            console.put_json(self.target.status_json())
        else:
            console.put(job)
        return Exit.DONE

    def _follow(self, signals: SignalQueue) -> int:
        next_poll_at = 0.0
        while True:
            for number in signals.wait(0.1):
                code = self._on_signal(number)
                if code is not None:
                    return code

            now = time.monotonic()
            self._display.show_new_lines()
            self._look_for_join()
            if self.output_passthrough is not None:
                # Continue the process that copies the output if it has long been stopped, as the ranks wait for it.
                self.output_passthrough.keep_awake(now)
            if self._debugger is not None:
                self._debugger.poll(now, self._display.progress.clear)

            if now < next_poll_at:
                continue
            next_poll_at = now + (POLL_S if self.owns_job else 4 * POLL_S)
            self._stopper.send_pending()
            status_json = self._poller.poll_status(now, self._supervisor)
            if status_json is None:
                continue

            status = decode_status(status_json)
            self._on_status(status, now)
            if status["state"] in FINAL:
                return self._end(status_json, signals)

    def _look_for_join(self) -> None:
        if self.join_listener is None or self._stopper.has_requested:
            return
        if (joins := self.join_listener.poll(self._supervisor)) is None:
            return
        if self.output_passthrough is not None:
            self.output_passthrough.keep_for_next_job()
        raise joins

    def _announce_if_separate(self, status: StatusView, folder: RunFolder) -> None:
        has_ended_alone = status["state"] in FINAL and not read_launches(folder)
        has_own_fault = bool(status["incidents"]) and not read_launches(folder)
        if status["step"] or has_own_fault or has_ended_alone:
            self._is_announcement_held = False
            with suppress(ZrunError):  # the coordinator has gone
                self._announce()
            slurm_runs.complete_record(folder)

    def _on_status(self, status: StatusView, now: float) -> None:
        if self._is_announcement_held and self.join_listener is not None:
            self._announce_if_separate(status, self.join_listener.folder)
        self._stopper.update(status)
        if self.srun_task_signals is not None:
            self.srun_task_signals.update(status)
        self._show(status, now)
        if self.owns_job:
            self._stopper.look_for_stop_file(status, now)
        self._stop_if_nodes_cannot_join(status, now)

    def _stop_if_nodes_cannot_join(self, status: StatusView, now: float) -> None:
        watch = self.join_watch if status["state"] == JobState.PENDING else None
        if watch and (why := watch.reason_to_stop(self._poller.client(), now)):
            self._display.message(f"stopping: {why}")
            # A run with earlier attempts is preempted instead, so that the next command resumes it by itself.
            self._stopper.pending_request = ("preempt" if self.has_earlier_attempts else "stop", {})
            self.join_watch = None

    # --- signals

    def _on_signal(self, number: int) -> int | None:
        """Handle a signal. Return an exit code if the viewer should exit.

        The ordinary cases are:

            signal              for the job's owner                     for any other viewer
            SIGINT              stop the job                            exit
            SIGHUP              exit, and leave the job running         exit
            SIGTERM             preempt the job, or stop it (scancel)   exit
            any other signal    preempt the job                         exit

        Slurm announces its time limit with one of the WARNINGS, such as SIGUSR1. A script that is a task of srun gets
        that signal, if it has a handler for it. It then gets the following SIGTERM too, for which it may be waiting.
        """
        if self.srun_task_signals is not None:
            if number == signal.SIGTERM:
                self.srun_task_signals.pass_on_term()
            if number in WARNINGS and self._stopper.pass_on_warning(number, self.srun_task_signals):
                return None

        hung_up = number == signal.SIGHUP and number not in self.passed_signals
        if hung_up and not self._may_detach():
            return None
        if hung_up or (number == signal.SIGINT and not self.owns_job):
            self._display.message(f"detached; the job keeps running: zrun status {self.target.job}")
            return Exit.NOT_FINISHED if hung_up else Exit.INTERRUPTED
        if number == signal.SIGINT:
            return self._stopper.on_interrupt(at_prompt=self._at_prompt())
        if not self.owns_job:
            return Exit.INTERRUPTED

        self._stopper.on_signal(number, is_passed=number in self.passed_signals, term_stops=self.asks_slurm_on_sigterm)
        return None

    # --- output

    def _show(self, status: StatusView, now: float) -> None:
        """Print what is new in the status: first the job's state, then notices, failed ranks' output and progress."""
        self._state_lines.show(status, now)
        for text in collect_notices(status):
            self._display.say_once(self._resume_notice.without_repeated_advice(text, status))
        if resume_notice := self._resume_notice.update(status, now):
            self._display.message(resume_notice)
        if self._display.rank_lines is not None:
            for line in self._display.rank_lines.tail_failed_ranks(status["incidents"]):
                self._display.show_line(line, "red")
        if self._debugger is not None:
            self._debugger.update(status)
        if self.output_passthrough is None and not self._at_prompt():
            self._display.progress.update(status, now)

    def _at_prompt(self) -> bool:
        return self._debugger is not None and self._debugger.holds_terminal

    # --- shutdown

    def _end(self, last_status_json: dict[str, Any], signals: SignalQueue) -> int:
        """Print the remaining output and the verdict, and wait for our supervisor to exit."""
        self._drain_output()
        # The verdict must not list checkpoints that have been deleted since.
        verdict_json = without_deleted(self._poller.final_verdict() or last_status_json, self.target.folder)
        verdict = decode_status(verdict_json)
        self._display.progress.clear()

        if (hint := find_better_hint(self.target, verdict)) is not None:
            verdict["hint"] = hint
            verdict_json = verdict_json | {"hint": hint}

        if self.should_omit_verdict is None or not self.should_omit_verdict():
            print_verdict(self.target, verdict, self._display)
            if self.as_json:
                console.put_json(verdict_json)

        if self.target.folder is not None and self.owns_job:
            self._end_supervisor(self.target.folder)

        code = self._exit_code(verdict)
        return code if self.output_passthrough is None else self.output_passthrough.finish(code, signals)

    def _drain_output(self) -> None:
        """Print the ranks' last lines, and give the supervisor time to restore a deleted verdict."""
        deadline = time.monotonic() + DRAIN_S
        time.sleep(0.1)
        while self._display.show_new_lines() and time.monotonic() < deadline:
            time.sleep(0.1)
        while self._awaits_restored_verdict() and time.monotonic() < deadline + RESTORE_S:
            time.sleep(0.1)

    def _awaits_restored_verdict(self) -> bool:
        """Whether verdict.json is still to be restored. The script may have deleted the run directory at its end."""
        alive = self._supervisor is not None and self._supervisor.poll() is None
        return alive and self.target.folder is not None and is_missing(self.target.folder.verdict_file)

    def _end_supervisor(self, folder: RunFolder) -> None:
        """Send SIGTERM to the supervisor, which stays until the verdict has been read, and wait for its exit."""
        if self._supervisor is not None and self._supervisor.poll() is None:
            self._supervisor.terminate()
        else:
            release_supervisor(self.target)
        wait_for_end(folder)
        if self._supervisor is not None:
            self._supervisor.poll()

    def _exit_code(self, verdict: StatusView) -> int:
        if self._stopper.interrupt_count and verdict["state"] != JobState.SUCCEEDED:
            return Exit.INTERRUPTED
        return command_exit_status(verdict) or final_code(verdict)


def release_supervisor(target: Target) -> None:
    """Tell the supervisor that the verdict has been read, so that it can exit without waiting for other viewers."""
    assert target.folder is not None
    supervisor = read_supervisor(target.folder)
    if supervisor["pid"] > 0 and is_supervised(target.folder):
        send(supervisor["pid"], signal.SIGTERM, supervisor["started"] or None)
