"""Follows the launches that a rank's script makes, each of which is a job of its own, and ends the script with them.

Say that `zrun python sweep.py` calls torchrun three times. During those launches, the script makes no progress, which
is no hang. If the second is preempted, the script must end too, or it would go on to the third.

The command's processes share a CommandFolder, in which each running launch is listed as a *takeover*. Any of them may
call its `request_exit(status)` to ask for the end of the whole command.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from zrun.core import env
from zrun.core.command import processes
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import Exit, ZrunError
from zrun.core.ipc.command_folder import OUTCOME_FILE, CommandFolder
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.errors.report import exit_code_of
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.script_handlers import has_agent_ordered_exit
from zrun.watch.rank.sigterm import EndedByAgent
from zrun.worker.command.description import trains_itself
from zrun.worker.command.signal_handlers import handling_signals

_POLL_S: Final = 0.05
_AGENT_ANSWERS_S: Final = 30.0
_SPARE_COPY: Final = 0
"""The status with which a *spare copy* of the command asks to end.

If several ranks of a node run the same command, only the first may launch. The others are spare copies, which end
successfully when they reach their launcher.
"""


class CommandFailedError(ZrunError):
    code = ErrorCode.COMMAND_FAILED


class LaunchWatch:
    """The watcher thread calls `poll` while the script runs, and the main thread calls `finish` after it."""

    def __init__(self, rank: RankContext, folder: CommandFolder) -> None:
        self._rank = rank
        self._folder = folder
        self.unwatched_training_check: processes.Escapes | None = None
        """Warns of processes that seem to train without zrun watching them."""
        self.is_suspended = False
        """The script has launched, so zrun looks for neither hangs nor errors in this rank."""
        self._raised_flags: list[Flag] = []
        """The flags that the suspension has raised, and that were not up before it."""
        self._is_ending = False
        """zrun is ending the command, so its status is no failure."""
        self._status = 0

    def poll(self, at_boundary: bool) -> None:
        """Suspend this job's watching while a launch runs, and end the script if the command must end."""
        rank = self._rank
        folder = self._folder
        if at_boundary:  # the training thread calls all pollers too, but this one is for the watcher thread
            return
        is_ordinary_rank = not self.is_suspended and trains_itself(rank) and not folder.running_takeovers()
        if is_ordinary_rank:
            return
        if self.unwatched_training_check is not None and rank.rank == 0:
            self.unwatched_training_check.look()

        if folder.running_takeovers():
            self._suspend_watching()
        elif folder.requested_exit_status() == _SPARE_COPY:
            self._exit_as_spare_copy()
        elif folder.requested_exit_status() is not None:
            self._end_script()
        elif self.is_suspended and trains_itself(rank):
            # The launches are over, and the script now trains in its own process.
            self._resume_watching()
        elif self.is_suspended and folder.notes("withdrawn") and not folder.has_launched():
            self._undo_suspension()
        elif self.is_suspended and has_agent_ordered_exit(rank):
            # The agent is ending this job, but the launch that got its signal has succeeded nevertheless.
            folder.request_exit(Exit.PREEMPTED)

    def _suspend_watching(self) -> None:
        if not self.is_suspended:
            self._raised_flags = [flag for flag in (Flag.REPLACED, Flag.UNWATCHED) if not self._rank.has_flag(flag)]
        self._rank.raise_flag(Flag.REPLACED)  # the agent expects no progress for now
        self._rank.raise_flag(Flag.UNWATCHED)  # the job may have trained in steps that it did not see
        self.is_suspended = True
        # Hold back the script's errors until `finish`. A scheduler's SIGTERM may kill a shell between the script and
        # its launch, so that the script raises. If the agent heard of that, it would kill the launch during its save.
        self._rank.catches_errors = True

    def _resume_watching(self) -> None:
        self.is_suspended = False
        self._rank.catches_errors = False
        self._rank.report_progress()
        self._rank.lower_flag(Flag.REPLACED)

    def _undo_suspension(self) -> None:
        """Go on as before the launches, all of which were withdrawn. A later line may still add ranks to this job."""
        self.is_suspended = False
        self._rank.catches_errors = False
        self._rank.report_progress()
        for flag in self._raised_flags:
            self._rank.lower_flag(flag)

    def _exit_as_spare_copy(self) -> NoReturn:
        """End the command's processes and this one. A spare copy's launcher blocks until it is ended in this way."""
        processes.signal_command(signal.SIGTERM)
        self._rank.raise_flag(Flag.REPLACED)
        self._rank.raise_flag(Flag.FINISHED)
        os._exit(0)

    def _end_script(self) -> None:
        """End the script, because a launch was stopped or preempted. This takes several polls.

        1. The flag TERM_SEEN asks the agent to preempt this job too.
        2. The agent orders the rank's end, after which a SIGTERM raises EndedByAgent in the script.
        3. A later poll sends that signal, and ends the command's other processes, for which the script may be waiting.
        """
        if not has_agent_ordered_exit(self._rank):
            self._rank.raise_flag(Flag.TERM_SEEN)
        elif not self._is_ending:
            self._is_ending = True
            os.kill(os.getpid(), signal.SIGTERM)
            processes.end_command(signal.SIGTERM)

    def finish(self, error: BaseException | None) -> None:
        """Wait for the script's launches. If the command was asked to end, raise in place of the script's outcome."""
        folder = self._folder
        if self._rank.is_forked_child:  # the launches are its parent's to wait for
            return
        has_reached_launcher = (
            folder.has_launched() or folder.running_takeovers() or folder.requested_exit_status() == _SPARE_COPY
        )
        if not has_reached_launcher:
            return

        # The launches are separate jobs, so signals must be relayed to them while this process waits.
        if isinstance(error, KeyboardInterrupt):
            folder.relay_signal(signal.SIGINT)
        with handling_signals(folder.relay_signal):
            if isinstance(error, KeyboardInterrupt | EndedByAgent):
                folder.request_exit(Exit.INTERRUPTED if isinstance(error, KeyboardInterrupt) else Exit.PREEMPTED)
            processes.await_launches(folder)

            requested_status = folder.requested_exit_status()
            if requested_status is None:
                self._record_status(exit_code_of(error) if error else 0)
                self._advise_on_finished(processes.KEEP_FINISHED)
                return

            self._is_ending = True
            processes.end_command(signal.SIGTERM)
            self._record_status(requested_status)
            if requested_status in {Exit.STOPPED, Exit.TIMED_OUT}:
                self._advise_on_finished(processes.KEEP_AFTER_STOP)
            if requested_status != _SPARE_COPY:
                self._await_end_request()
                raise EndedByAgent from None

        # A spare copy has succeeded, although it has made no progress.
        self._rank.raise_flag(Flag.REPLACED)
        raise SystemExit(0) from None

    def _record_status(self, status: int) -> None:
        self._status = status
        processes.close_launches(self._folder, status)
        # If the script has only launched other jobs, the `zrun` command takes its exit status from this file.
        with suppress(OSError):
            if not trains_itself(self._rank):
                Path(env.get(env.RUN_DIR), OUTCOME_FILE).write_text(str(int(self._status)))

    def _advise_on_finished(self, advice: str) -> None:
        """If the command has ended early after a launch had finished, say how to keep that launch's result."""
        if self._status and self._folder.notes("trained") and not self._folder.context().is_job_file:
            self._rank.say(advice)

    def _await_end_request(self) -> None:
        """Have this job preempted too, unless it is ending already. An earlier exit would count as a crash."""
        deadline = time.monotonic() + _AGENT_ANSWERS_S
        if not has_agent_ordered_exit(self._rank):
            self._rank.raise_flag(Flag.TERM_SEEN)
        while not has_agent_ordered_exit(self._rank) and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def failure(self) -> CommandFailedError | None:
        """Return the error to report for a command that has failed after a launch. It is never started again."""
        if not self._status or self._is_ending:
            return None
        return CommandFailedError(f"the command ended with status {self._status}")
