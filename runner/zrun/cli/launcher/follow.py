"""Follows a job in the terminal, turns signals into stop or preempt requests, and prints the verdict.

The job does not depend on the viewer: killing it is equivalent to closing the terminal.

The *viewer* is the `zrun` command while it shows a job. Its methods come in five groups: the loop, signals, polling,
output and shutdown. The functions after the class interpret a status.

A *suspicion* is an incident for a pause that may be a hang. An incident has `paths` if its cause is that the ranks took
different paths through the script. A *guest* is a launch that uses the coordinator of the command above it.
"""

import math
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zrun.cli.launcher.debug_console import DebugConsole
from zrun.cli.launcher.passthrough import Passthrough
from zrun.cli.output import console
from zrun.cli.output.display import Display, notice_key
from zrun.cli.output.rank_output import LocalRanks, RankLines
from zrun.cli.output.resume_notice import ResumeNotice
from zrun.cli.output.slowness import finding_lines
from zrun.cli.output.tunnel import tunnel_advice
from zrun.cli.output.verdict import describe_lost_work, format_ending, own_status, risk_lines
from zrun.client import slurm_queue, slurm_record
from zrun.client.disk_use import is_deleted, without_deleted
from zrun.client.job import final_code
from zrun.client.lookup import Target, is_supervised, running_launch
from zrun.client.stored import read_launches, read_spec, read_supervisor
from zrun.core.errors import Exit, NotAllowedError, NotFoundError, UnreachableError, UsageError, ZrunError
from zrun.core.host.deleted_files import is_missing
from zrun.core.host.syscalls import send
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.resume_advice import TYPED, repeat_command
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, FaultClass, JobState
from zrun.decisions.final_save import SaveTimes
from zrun.decisions.views.account import describe_skipped, is_notable, without_cause
from zrun.decisions.views.decoding import StatusView, decode_status, last_incident
from zrun.decisions.views.schema import IncidentSummary
from zrun.launch import command_record, stop_requests
from zrun.launch.node_access import JoinWatch
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.supervisor import backend, pid1, slurm_job
from zrun.launch.supervisor.files import living_children
from zrun.launch.supervisor.guest import GuestSupervisor
from zrun.launch.supervisor.start import StartedSupervisor, explain_failure, wait_for_coordinator, wait_for_end
from zrun.launch.task_signals import TaskSignals

if TYPE_CHECKING:  # imported later, while the coordinator starts
    from zrun.client.http import Client

POLL_S: Final = 0.25
GONE_AFTER_S: Final = 3.0
"""Give up after the coordinator has been unreachable for this long and there is no supervisor to restart it."""
REPLACED_WITHIN_S: Final = 60.0
"""The same while the agent lives, which starts another supervisor."""
STOP_FILE_S: Final = 5.0
"""Under Slurm, how often to look for a stop request in the run directory."""
DRAIN_S: Final = 2.0
"""After the job's end, the longest time spent on the ranks' remaining output."""
RESTORE_S: Final = 3.0
"""How much longer to wait for the verdict of a run whose directory was deleted."""
QUIET_S: Final = 2.0
"""PENDING is not shown for this long after the start, while the local agent joins."""
SLOW_STAGE_S: Final = 5.0
"""A stage between the cause of a recovery and the resume is shown only once it has lasted this long."""

_AWAITING_EXITS_TEXT: Final = "waiting for the workers"
_RESUME: Final = re.compile(r"attempt (\d+) (?:resumed|began) at ")
_ORDINARY_STATES: Final = (JobState.SETUP, JobState.STARTING, JobState.RUNNING)


class _Stage(NamedTuple):
    began: float
    state: str
    reason: str


@dataclass(slots=True)
class Viewer:
    """Follows one job. If `owner` is set, Ctrl-C and SIGTERM act on the job; otherwise they only end the viewer.

    `run` starts the supervisor if asked to, and enters the loop in `_follow`. Each turn handles signals and prints the
    ranks' new lines. Less often, it polls the job's status and shows what is new in it. A final state leads to `_end`,
    which prints the verdict.

    A signal becomes a pending request, which is sent at each poll until the coordinator accepts it.

    A *stage* is a state with its reason. A recovery passes through several stages, which all repeat its cause. The
    viewer prints the cause once, and holds back the stages after it, so that a quick recovery takes few lines.
    """

    target: Target
    owner: bool
    preempt_signals: frozenset[int] = frozenset({signal.SIGTERM})
    passed_signals: frozenset[int] = frozenset()
    """Further signals that end the job. If zrun does not save for the script, it gets that signal and not SIGTERM."""
    task: TaskSignals | None = None
    """Set if the script is a task of srun."""
    term_stops: bool = False
    """On SIGTERM, ask Slurm whether the job was cancelled or preempted."""
    outside_allocation: bool = False
    """The job runs in a Slurm allocation, and this viewer outside it. It asks Slurm if the coordinator is silent."""
    as_json: bool = False
    heading: str = ""
    """The text that announces the job. It is printed in one line with the dashboard's address."""
    start: Callable[[], StartedSupervisor] | None = None
    """Starts the supervisor, if needed. Called after the signal handlers are installed."""
    detach: bool = False
    """Return as soon as the coordinator responds."""
    continued: bool = False
    """The job had attempts before this launch: their output and events are not shown again."""
    ranks: LocalRanks | None = None
    """Whose output to show instead of rank 0's."""
    streams: Passthrough | None = None
    """Passes the ranks' streams through, in place of their prefixed lines and the progress line."""
    join_watch: JoinWatch | None = None
    """Stops the job if its other nodes will not come."""
    gives_way: Callable[[], bool] | None = None
    """Returns whether to omit the verdict, because another run, such as one that replaces this, tells the outcome."""
    host: RunFolder | None = None
    """The job that runs the command above this launch. Its viewer prints to the same terminal."""

    _supervisor: StartedSupervisor | None = None
    _client: "Client | None" = None
    _pending_request: stop_requests.Request | None = None
    """A command for the coordinator with its options, such as `("stop", {"now": True})`."""
    _save_times: SaveTimes | None = None
    _has_script_saved: bool = False
    _interrupts: int = 0
    """How often Ctrl-C has been pressed."""
    _unreachable_since: float | None = None
    _last_handled_stage: tuple[str, str] = ("", "")
    """The state and the reason that were last dealt with, whether printed or held back."""
    _held_stage: _Stage | None = None
    """The stage that is not shown yet."""
    _cause_incomplete_since: float | None = None
    """Since when a RECOVERING line has been delayed, because the restart or the fault's source line is not known."""
    _last_attempt: int | None = None
    _last_resume: int = 0
    """The newest attempt whose resume has been shown, or came before this viewer."""
    _shown_causes: set[tuple[Any, ...]] = field(default_factory=set)
    _requested_by: str = "zrun"
    _last_request: stop_requests.Request | None = None
    _quiet_until: float = 0.0
    _stop_file_due: float = 0.0
    _display: Display = field(default_factory=Display)
    _resume_notice: ResumeNotice = field(default_factory=ResumeNotice)
    _debugger: DebugConsole | None = None

    def run(self) -> int:
        """Follow the job and return its exit code. Raises ZrunError if its coordinator and supervisor are gone."""
        self._display = Display(streams=self.streams, data_on_stdout=self.as_json)
        if self.target.folder is not None:
            self._display.lines = RankLines(self.target.folder, ranks=self.ranks)
            if self.continued:
                self._display.lines.seek_to_end()
            # The debugger reads this process's stdin, and quits at its end. So a viewer that does not own the job
            # connects to it only from a terminal.
            if self.owner or os.isatty(0):
                self._debugger = DebugConsole(self.target.folder, sys.stderr if self.as_json else sys.stdout)
        if self.continued:
            self._skip_past(self.target.read_verdict())

        handled = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, *self.preempt_signals, *self.passed_signals}
        if self.task is not None:
            handled.update(WARNINGS)
        with SignalQueue(handled) as signals:
            try:
                if self.start is not None:
                    self._supervisor = self.start()
                    if self.streams is not None:
                        self.streams.outlive_until(self._supervisor.pid)
                    wait_for_coordinator(self.target, self._supervisor, self._announce)
                    self._quiet_until = time.monotonic() + QUIET_S
                    self._skip_warnings_of_host()
                else:
                    self._announce()
                if self.detach and self._may_detach():
                    return self._detach()
                code = self._follow(signals)
                if self.owner:
                    signals.protect_exit_code(code)
                return code
            finally:
                self._display.progress.clear()

    def _announce(self) -> None:
        """Print the first line. A guest is shown on the dashboard of its command, which has been named already."""
        parts = [self.heading] if self.heading else []
        if not isinstance(self._supervisor, GuestSupervisor):
            address = self._get_client().address
            login_hint = f"{address} (`zrun dashboard {self.target.job}` logs you in)"
            parts.append(f"dashboard: {self._get_client().page if sys.stderr.isatty() else login_hint}")
            parts += tunnel_advice(address)
        self._print_message("; ".join(parts))

    def _skip_past(self, past: StatusView) -> None:
        """Note as shown what happened before this command."""
        closed = [incident for incident in past["incidents"] if not incident["open"]]
        # Both `_is_new_cause` and `tail_failed_ranks` remember what they have seen. Only that is wanted here.
        for incident in closed:
            self._is_new_cause(incident)
        if self._display.lines is not None:
            list(self._display.lines.tail_failed_ranks(closed))
        self._display.shown_notices.update(map(notice_key, collect_notices(past)))
        self._last_attempt = past["attempt"] if past["state"] else None
        self._last_resume = past["attempt"]
        if not self.target.coordinator:  # a new coordinator begins with the state in which the job was interrupted
            self._last_handled_stage = (past["state"], past["reason"])

    def _skip_warnings_of_host(self) -> None:
        """Do not repeat the warnings that the host's viewer has printed to this terminal.

        The host's command and this launch's ranks often import the same libraries, and so cause the same warnings.
        """
        if self.host is not None:
            with suppress(ZrunError):
                warnings = Target(self.host.job, "", self.host).status()["warnings"]
                self._display.shown_notices.update(notice_key(f"warning: {text}") for text in warnings)

    def _may_detach(self) -> bool:
        """False if zrun is process 1, because exiting would stop the container and the job."""
        if (self.owner or self.start is not None) and pid1.parent_is_init():
            self._print_message("not detaching: zrun is process 1, so exiting would stop the container")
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
            if self.streams is not None:
                self.streams.keep_awake(now)
            if self._debugger is not None:
                self._debugger.poll(now, self._display.progress.clear)

            if now < next_poll_at:
                continue
            next_poll_at = now + (POLL_S if self.owner else 4 * POLL_S)
            self._send_request()
            status_json = self._poll_status(now)
            if status_json is None:
                continue

            status = decode_status(status_json)
            self._save_times = stop_requests.read_save_times(status)
            if self.task is not None:
                self.task.update(status)
            self._has_script_saved = status["script_checkpoint"] is not None

            self._show(status, now)
            self._look_for_stop(status, now)
            watch = self.join_watch if status["state"] == JobState.PENDING else None
            if watch and (why := watch.reason_to_stop(self._get_client(), now)):
                self._print_message(f"stopping: {why}")
                # A run with earlier attempts is preempted instead, so that the next command resumes it by itself.
                self._pending_request = ("preempt" if self.continued else "stop", {})
                self.join_watch = None
            if status["state"] in FINAL:
                return self._end(status_json, signals)

    def _look_for_stop(self, status: StatusView, now: float) -> None:
        """Under Slurm, pass on a `zrun stop` that came before the coordinator listened, or could not reach it."""
        folder = self.target.folder
        if not self.owner or folder is None or now < self._stop_file_due or slurm_job.from_env() is None:
            return
        self._stop_file_due = now + STOP_FILE_S
        if status["state"] != JobState.STOPPING and slurm_record.is_stop_requested(folder):
            self._requested_by = "`zrun stop`"
            self._pending_request = self._pending_request or ("stop", {})

    # --- signals

    def _on_signal(self, number: int) -> int | None:
        """Handle a signal. Return an exit code if the viewer should exit.

        The ordinary cases are:

            signal              for the job's owner                     for any other viewer
            SIGINT              stop the job; see `_on_interrupt`       exit
            SIGHUP              exit, and leave the job running         exit
            SIGTERM             preempt the job, or stop it (scancel)   exit
            any other signal    preempt the job                         exit

        Slurm announces its time limit with one of the WARNINGS, such as SIGUSR1. A script that is a task of srun gets
        that signal, if it has a handler for it.
        """
        if self.task is not None and number == signal.SIGTERM:
            self.task.pass_on_term()
        if self.task is not None and number in WARNINGS:
            if warning_request := self.task.request_for(number):
                self._requested_by = signal.Signals(number).name
                # `_request` replaces the braces with a description of what will happen.
                self._request(warning_request, f"{self._requested_by}: {{}}")
                return None
            if notice := self.task.describe_unhandled(number):
                self._print_message(notice)

        hung_up = number == signal.SIGHUP and number not in self.passed_signals
        if hung_up and not self._may_detach():
            return None
        if hung_up or (number == signal.SIGINT and not self.owner):
            self._print_message(f"detached; the job keeps running: zrun status {self.target.job}")
            return Exit.NOT_FINISHED if hung_up else Exit.INTERRUPTED
        if number == signal.SIGINT:
            self._requested_by = "Ctrl-C"
            return self._on_interrupt()
        if not self.owner:
            return Exit.INTERRUPTED

        # The signal ends the job. If Ctrl-C has asked for a stop already, that must not become a preemption.
        if not self._interrupts:
            self._requested_by = signal.Signals(number).name
        if number == signal.SIGTERM and self.term_stops and slurm_job.request_for_term() == "stop":
            self._request(("stop", {}), "TERM: {}")
        elif not self._interrupts:
            request = stop_requests.passing_on(number) if number in self.passed_signals else ("preempt", {})
            self._request(request, f"{signal.Signals(number).name}: {{}}")
        return None

    def _on_interrupt(self) -> int | None:
        """Handle Ctrl-C: the first stops the job gracefully, the second at once, and the third ends the viewer."""
        if self._at_prompt() and not self._interrupts:
            self._interrupts = 2  # a rank at the debugger's prompt cannot save, so skip the graceful stop
        else:
            self._interrupts += 1

        if self._interrupts > 2:
            self._print_message("exiting; an immediate stop was requested")
            return Exit.INTERRUPTED
        if self._interrupts == 1:
            self._request(stop_requests.passing_on(signal.SIGINT), "{}; press Ctrl-C again to stop immediately")
        else:
            self._pending_request = ("stop", {"now": True})
            self._print_message("stopping immediately")
        return None

    def _request(self, request: stop_requests.Request, message: str) -> None:
        """Send the request for a signal, and print `message` with what will happen in the place of its `{}`.

        A signal is announced once, although it may come twice, or reach a launch below this job too.

        A `request` such as `("preempt", {})` is sent at once, because asking Slurm or reading the run directory may be
        slow. If Slurm then says when it will kill the job, the request is sent again with that time.
        """
        is_repeated = request == self._last_request
        self._pending_request = self._last_request = request
        self._send_request()

        action, body = request
        if not self._interrupts and (killed_in_s := slurm_job.seconds_until_kill()) is not None:
            request = self._pending_request = (action, body | {"killed_in_s": killed_in_s})
            self._send_request()

        if not is_repeated and (self.target.folder is None or not running_launch(self.target.folder)):
            grace_s = self._grace_s(action)
            # `zrun stop` also ends the command above this launch, whose SIGTERM is then no preemption.
            if self.target.folder is not None and slurm_record.is_stop_requested(self.target.folder):
                request = ("stop", request[1])
            plan = stop_requests.describe(request, self._save_times, grace_s, has_script_saved=self._has_script_saved)
            self._print_message(message.format(plan))

    def _grace_s(self, action: str) -> float:
        """The time that the job itself allows for a request. It is unknown without a run directory."""
        spec = read_spec(self.target.folder)
        grace_s = spec["preempt"]["grace_s"] if action == "preempt" else spec["stop_grace_s"]
        return grace_s or math.inf

    def _send_request(self) -> None:
        """Send the pending request. It is retried at each poll until the coordinator accepts it."""
        if not self._pending_request:
            return
        action, body = self._pending_request
        try:
            self._get_client().send_command(self.target.job, action, body, by=self._requested_by)
        except UsageError:
            pass  # the job has already finished, which the status will show
        except (NotAllowedError, NotFoundError):
            raise
        except ZrunError:
            return  # _poll_status reports the outage; the request stays pending
        self._pending_request = None

    # --- status

    def _get_client(self) -> "Client":
        if self._client is None:
            self._client = self.target.client()
        return self._client

    def _poll_status(self, now: float) -> dict[str, Any] | None:
        """Return the status, or None while the coordinator is down. Raises ZrunError if it will not be restarted."""
        try:
            status = self._get_client().status(self.target.job)
        except (NotAllowedError, NotFoundError, UsageError):
            raise
        except ZrunError:  # unreachable or an internal error; it will be restarted
            self._client = None  # it may come back at another address
            return self._handle_outage(now)
        if self._unreachable_since is not None:
            self._unreachable_since = None
            self._print_message("the coordinator is back")
        return status

    def _describe_outage(self) -> str:
        message = "the coordinator does not answer; waiting for it"
        if not self.outside_allocation:
            return message

        standing = slurm_queue.look_up(self.target.folder)
        if standing is not None and standing.is_suspended:
            return f"{standing.describe()}; waiting for Slurm to resume it"
        return f"{message}, or for Slurm to requeue the job"

    def _handle_outage(self, now: float) -> dict[str, Any] | None:
        """Report that the coordinator does not answer, and return the verdict if the job has finished meanwhile."""
        if (written := self._final_verdict()) is not None:
            return written
        if self._unreachable_since is None:
            self._unreachable_since = now
            self._print_message(self._describe_outage())
        if cause := self.target.crash_loop():
            self._display.notice(cause)

        folder = self.target.folder
        is_unsupervised = folder is not None and not self.target.coordinator and not is_supervised(folder)
        if self._supervisor is not None:
            self._supervisor.poll()  # reaps it if it has exited
        may_get_new_supervisor = folder is not None and is_unsupervised and living_children(folder)
        patience_s = REPLACED_WITHIN_S if may_get_new_supervisor else GONE_AFTER_S
        if folder is not None and is_unsupervised and now - self._unreachable_since >= patience_s:
            if self.outside_allocation:
                raise UnreachableError(f"{self.target.job}: its first node does not answer")
            raise ZrunError(
                f"{self.target.job}: neither its coordinator nor its supervisor is alive ({explain_failure(folder)})",
                self.target.resume_hint(),
            )
        return None

    def _final_verdict(self) -> dict[str, Any] | None:
        """Return the contents of verdict.json, if they say that the job has finished."""
        verdict_json = self.target.verdict_json()
        return verdict_json if decode_status(verdict_json)["state"] in FINAL else None

    # --- output

    def _print_message(self, text: str, style: str | None = None) -> None:
        self._display.say(f"zrun: {text}", style)

    def _show(self, status: StatusView, now: float) -> None:
        """Print what is new in the status: first the job's state, then notices, failed ranks' output and progress."""
        state = status["state"]
        reason = status["reason"]
        self._show_missed_recoveries(status)

        is_joining = state == JobState.PENDING and now < self._quiet_until
        # Among the ranks' own streams, an ordinary first start is not announced. The end of a suspicion is.
        is_first_start = self.streams is not None and state in _ORDINARY_STATES and status["attempt"] <= 1
        _, last_reason = self._last_handled_stage
        is_routine = is_first_start and not last_reason.startswith("suspected")
        incident = last_incident(status)
        if incident["class"] == FaultClass.EXIT and incident["attempt"] == status["attempt"]:
            pass  # the script has exited on purpose, so there is no recovery to show, and the verdict follows
        elif state == JobState.STOPPING and self._is_stop_known(status):
            pass  # the stop has been announced already
        elif state in _ORDINARY_STATES and reason.startswith("suspected: "):
            self._show_suspicion(status, incident, reason)
        elif state not in FINAL and not is_joining and not is_routine:
            self._show_state(status, incident, now)

        for text in collect_notices(status):
            self._display.notice(text)
        if resume_notice := self._resume_notice.update(status, now):
            self._print_message(resume_notice)
        if self._display.lines is not None:
            for line in self._display.lines.tail_failed_ranks(status["incidents"]):
                self._display.show_line(line, "red")
        if self._debugger is not None:
            self._debugger.update(status)
        if self.streams is None and not self._at_prompt():
            self._display.progress.update(status, now)

    def _is_stop_known(self, status: StatusView) -> bool:
        """Whether this viewer has asked for the stop, or a launch below the job's command has announced it."""
        # A reason with a second clause says more than that a stop was requested.
        has_news = "; " in status["reason"] or last_incident(status)["open"]
        if self._last_request is not None and not has_news:
            return True
        # A job that takes no steps and has launches only runs a command. Those launches announce the stop themselves.
        folder = self.target.folder
        return folder is not None and not status["step"] and bool(read_launches(folder))

    def _at_prompt(self) -> bool:
        return self._debugger is not None and self._debugger.active

    def _show_state(self, status: StatusView, incident: IncidentSummary, now: float) -> None:
        """Print a new state or reason. Each stage of a recovery repeats the cause, which is printed once.

        Suppose that rank 1 crashes. The incident's headline is the CAUSE, and successive polls bring:

            state        reason                                       what is printed
            RECOVERING   CAUSE, but a restart is not certain yet      nothing, for up to SLOW_STAGE_S
            RECOVERING   CAUSE; waiting for the workers on a to exit  RECOVERING: CAUSE; the rest is held
            STARTING     any                                          nothing; this stage is held instead
            RUNNING      attempt 2 resumed at step 40                 all of it; the held stage is dropped

        A held stage is printed after all if it lasts for SLOW_STAGE_S.
        """
        state = status["state"]
        reason = status["reason"]

        # Wait a little for the whole cause, so that it can be printed in one line.
        began = now if self._cause_incomplete_since is None else self._cause_incomplete_since
        is_incomplete = _is_restart_in_doubt(status, incident) or _awaits_source_line(status, incident)
        self._cause_incomplete_since = began if is_incomplete else None
        if self._cause_incomplete_since is not None and now - began < SLOW_STAGE_S:
            return

        previous_state, previous_reason = self._last_handled_stage
        self._last_handled_stage = (state, reason)
        if state != previous_state or reason != previous_reason:
            self._held_stage = None
            if previous_state == state and "made progress again" in reason and "suspected" not in previous_reason:
                return  # the pause was never announced
            self._print_or_hold(status, incident, previous_state, began=began, now=now)

        if self._held_stage is not None and now - self._held_stage.began >= SLOW_STAGE_S:
            self._print_state(self._held_stage.state, self._held_stage.reason, age_s=now - self._held_stage.began)
            self._held_stage = None

    def _print_or_hold(
        self, status: StatusView, incident: IncidentSummary, previous_state: str, *, began: float, now: float
    ) -> None:
        """Print a new stage, or hold it back if it is a routine part of a recovery."""
        state = status["state"]
        reason = status["reason"]
        cause = incident["headline"]
        rest_of_reason = without_cause(reason, cause)
        awaits_exits = _AWAITING_EXITS_TEXT in rest_of_reason

        if cause and cause in reason and self._is_new_cause(incident):
            # A new cause is always printed. If the rest is only the wait for the ranks to exit, that part is held.
            self._print_state(state, cause if awaits_exits else reason, age_s=now - began)
            self._held_stage = _Stage(began, state, rest_of_reason) if awaits_exits else None
        elif incident["class"] == FaultClass.OUTAGE and incident["decision"] == rest_of_reason:
            # In an outage, the user learns what the job waits for, however short the delay.
            self._print_state(state, rest_of_reason)
        elif awaits_exits or state == previous_state == JobState.RECOVERING or _starts_again(status):
            # These are the routine stages between the cause and the resume.
            self._held_stage = _Stage(now, state, rest_of_reason) if rest_of_reason else None
        elif rest_of_reason or state != previous_state:
            self._print_state(state, rest_of_reason)

    def _print_state(self, state: str, reason: str, *, age_s: float = 0.0) -> None:
        """A line that was held back for `age_s` has the time at which its stage began."""
        began = time.strftime("%H:%M:%S", time.localtime(time.time() - age_s))
        line = f"{began} {state}" + (f": {reason}" if reason else "")
        self._print_message(line, console.STATE_STYLE.get(state))

    def _is_new_cause(self, incident: IncidentSummary) -> bool:
        """Return whether the incident's cause is yet to be shown, and note it as shown.

        A cause has one key for each failed rank, and is new only if none of them is known. So a ValueError of rank 1 is
        not printed again when the incident grows to ranks 1 and 3.
        """
        identity: tuple[Any, ...] = (incident["id"], incident["attempt"])
        if incident["paths"]:
            identity += ("paths",)
        elif incident["class"] != FaultClass.HANG:  # a hang gets its `where` late, which must not make it new
            identity += (incident["exception"], incident["signal"], incident["where"])
        keys = {(*identity, rank) for rank in incident["ranks"]} or {(*identity, incident["node"])}
        is_new = self._shown_causes.isdisjoint(keys)
        self._shown_causes |= keys
        return is_new

    def _show_suspicion(self, status: StatusView, incident: IncidentSummary, reason: str) -> None:
        """Announce a pause once it has lasted, and again only if its suspects or their source line change."""
        key = "suspected", incident["id"], incident["where"], incident["busy"], *incident["ranks"]
        if key not in self._shown_causes and is_notable(incident, status["now_s"]):
            self._shown_causes.add(key)
            self._last_handled_stage = (status["state"], reason)
            self._print_message(f"{time.strftime('%H:%M:%S')} {reason}", "yellow")

    def _show_missed_recoveries(self, status: StatusView) -> None:
        """Print the cause of a restart, and its resume, if they came and went between two polls."""
        previous_attempt = self._last_attempt
        self._last_attempt = status["attempt"]
        for incident in status["incidents"]:
            missed = previous_attempt is not None and previous_attempt <= incident["attempt"] < self._last_attempt
            if missed and not incident["suspicion"] and self._is_new_cause(incident):
                self._print_state(JobState.RECOVERING, incident["headline"])
            # A resolution reads like "attempt 2 resumed at step 40". Group 1 is the attempt.
            resume = _RESUME.match(incident["resolution"] or "")
            if resume and int(resume[1]) > self._last_resume:
                self._last_resume = int(resume[1])
                if previous_attempt is not None and not status["reason"].startswith(resume[0]):
                    self._print_state(JobState.RUNNING, resume.string)

    # --- shutdown

    def _end(self, answer: dict[str, Any], signals: SignalQueue) -> int:
        """Print the remaining output and the verdict, and wait for our supervisor to exit."""
        deadline = time.monotonic() + DRAIN_S
        time.sleep(0.1)
        while self._display.show_new_lines() and time.monotonic() < deadline:
            time.sleep(0.1)
        while self._awaits_restored_verdict() and time.monotonic() < deadline + RESTORE_S:
            time.sleep(0.1)

        verdict_json = without_deleted(self._final_verdict() or answer, self.target.folder)
        verdict = decode_status(verdict_json)
        self._display.progress.clear()

        folder = self.target.folder
        record = command_record.read(folder.root) if folder and verdict["state"] == JobState.PREEMPTED else None
        # If another run has the same command, repeating that would not say which to resume. The hint names the job.
        if record is not None and record.has_twin:
            verdict["hint"] = repeat_command(self.target.job, len(verdict["nodes"]))
            verdict_json = verdict_json | {"hint": verdict["hint"]}
        if folder is not None and verdict["state"] == JobState.PREEMPTED and backend.read(folder).is_slurm_job_file:
            verdict["hint"] = "the job resumes by itself if Slurm requeues it; otherwise submit it again"
            verdict_json = verdict_json | {"hint": verdict["hint"]}

        if self.gives_way is None or not self.gives_way():
            self._print_verdict(verdict)
            if self.as_json:
                console.put_json(verdict_json)

        # The supervisor stays until the verdict has been read. SIGTERM tells it that it may exit now.
        if folder is not None and self.owner:
            if self._supervisor is not None and self._supervisor.poll() is None:
                self._supervisor.terminate()
            else:
                release_supervisor(self.target)
            wait_for_end(folder)
            if self._supervisor is not None:
                self._supervisor.poll()

        code = self._exit_code(verdict)
        return code if self.streams is None else self.streams.finish(code, signals)

    def _print_verdict(self, verdict: StatusView) -> None:
        folder = self.target.folder
        torchrun = read_spec(folder)["torchrun"]
        command = torchrun["options"].get(TYPED, "") if torchrun else ""
        if folder is None:
            lines = format_ending(verdict, f"zrun logs {self.target.job}", command)
        else:
            lines = format_ending(verdict, str(folder.root), command, is_deleted)
        node_fault = verdict["incident"] and last_incident(verdict)["code"] == FaultClass.NODE
        if node_fault and (error := self.target.crash_loop()):
            lines.insert(1, f"  cause     {console.one_line(error)}")  # a crashed agent cannot report its own error
        for index, text in enumerate(lines):
            self._display.say(text, None if index else console.STATE_STYLE.get(verdict["state"]))

    def _awaits_restored_verdict(self) -> bool:
        """Whether verdict.json is still to be restored. The script may have deleted the run directory at its end."""
        alive = self._supervisor is not None and self._supervisor.poll() is None
        return alive and self.target.folder is not None and is_missing(self.target.folder.verdict)

    def _exit_code(self, verdict: StatusView) -> int:
        if self._interrupts and verdict["state"] != JobState.SUCCEEDED:
            return Exit.INTERRUPTED
        return own_status(verdict) or final_code(verdict)


def _is_restart_in_doubt(status: StatusView, incident: IncidentSummary) -> bool:
    """Whether a fault awaits its decision in an attempt that got no further than the earlier ones."""
    reached = [attempt["completed_step"] or 0 for attempt in status["attempts"]]
    got_further = bool(reached) and reached[-1] > max(reached[:-1], default=0)
    undecided = incident["open"] and not incident["decision"]
    return status["state"] == JobState.RECOVERING and undecided and not got_further


def _awaits_source_line(status: StatusView, incident: IncidentSummary) -> bool:
    """Whether a hang or a disagreement may still get its source lines, which can come as late as its ranks' end."""
    undecided = incident["open"] and not incident["decision"]
    if incident["paths"]:
        return status["state"] == JobState.RECOVERING and undecided
    is_hang = status["state"] == JobState.RECOVERING and incident["class"] == FaultClass.HANG
    return is_hang and undecided and not incident["where"]


def _starts_again(status: StatusView) -> bool:
    """Whether the job is starting a further attempt on the same nodes. A start on other nodes is always shown."""
    nodes = [attempt["nodes"] for attempt in status["attempts"]]
    starting = status["state"] in (JobState.SETUP, JobState.STARTING) or "no step seen" in status["reason"]
    return starting and len(nodes) > 1 and nodes[-1] == nodes[-2]


def collect_notices(status: StatusView) -> Iterator[str]:
    """Yield the notices to show once: failed saves, warnings, findings, whatever was skipped, and leftovers."""
    for attempt in status["attempts"][-2:]:  # a quarantine may be lifted between two polls
        yield from map(describe_skipped, attempt["quarantined"])
    yield from map(describe_skipped, status["quarantined"])
    yield from ("\n".join(risk_lines(risk)) for risk in status["resume_risks"])
    for attempt in status["attempts"][-2:]:
        if attempt["lost_work"] and not attempt["started_over"]:  # starting over is among the resume risks above
            yield describe_lost_work(status["attempts"], [attempt])

    yield from (f"warning: {loss['text']}" for loss in status["bad_losses"])
    save_failures = status["save_failures"]
    yield from (f"the save of step {failed['step']} failed: {failed['error']}" for failed in save_failures)
    for attempt in status["attempts"]:
        for skipped in attempt["skipped"]:
            yield f"checkpoint skipped: {skipped['path']}: {skipped['reason']}"

    yield from (f"warning: {text}" for text in status["warnings"])
    yield from ("\n".join(finding_lines(finding)) for finding in status["findings"] if finding["current"])
    for name in status["secrets_missing"]:
        yield f"warning: the coordinator restarted and no longer has the secret {name}; supply it with `zrun resume`"
    yield from (f"left behind: {text}" for text in status["left_behind"])


def release_supervisor(target: Target) -> None:
    """Tell the supervisor that the verdict has been read, so that it can exit without waiting for other viewers."""
    assert target.folder is not None
    supervisor = read_supervisor(target.folder)
    if supervisor["pid"] > 0 and is_supervised(target.folder):
        send(supervisor["pid"], signal.SIGTERM, supervisor["started"] or None)
