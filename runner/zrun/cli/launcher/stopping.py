"""Asks the coordinator to stop or preempt a job, because the command that follows the job has got a signal.

A stop and a preemption both end the job, with a save if possible. But a preempted job is expected to resume.
"""

import math
import signal
from typing import Final

from zrun.cli.launcher.polling import CoordinatorPoller
from zrun.cli.output.display import Display
from zrun.client import slurm_record
from zrun.client.lookup import Target, running_launch
from zrun.client.stored import read_launches, read_spec
from zrun.core import env
from zrun.core.errors import Exit, NotAllowedError, NotFoundError, UsageError, ZrunError
from zrun.core.states import JobState, ReasonCode
from zrun.decisions.final_save import SaveTimes
from zrun.decisions.views.decoding import StatusView, last_incident
from zrun.launch import stop_requests
from zrun.launch.signal_queue import is_in_foreground
from zrun.launch.supervisor import slurm_job
from zrun.launch.task_signals import TaskSignals

STOP_FILE_S: Final = 5.0
"""Under Slurm, how often to look for a stop request in the run directory."""


class JobStopper:
    """Turns each signal into a request, and tells the user what will happen.

    The coordinator may be down at that moment. So the request stays pending, and the *viewer*, the command that follows
    the job, calls `send_pending` at each poll.

    In a message's template, `{}` stands for what will happen: "TERM: {}" may become "TERM: stopping after a save".
    """

    def __init__(self, target: Target, display: Display, poller: CoordinatorPoller) -> None:
        self.pending_request: stop_requests.Request | None = None
        """A command for the coordinator with its options, such as `("stop", {"now": True})`."""
        self.interrupt_count: int = 0
        """How often Ctrl-C has been pressed."""

        self._target = target
        self._display = display
        self._poller = poller
        self._requested_by = "zrun"
        self._last_request: stop_requests.Request | None = None
        self._save_times: SaveTimes | None = None
        self._has_script_saved = False
        self._is_at_terminal = False
        self._next_stop_file_check = 0.0

    @property
    def has_requested(self) -> bool:
        return self._last_request is not None

    def update(self, status: StatusView) -> None:
        """Remember how the job saves, so that the message for a signal can say whether a save will follow."""
        self._save_times = stop_requests.read_save_times(status)
        self._has_script_saved = status["script_checkpoint"] is not None

    def on_interrupt(self, *, at_prompt: bool) -> int | None:
        """Handle Ctrl-C: the first stops the job gracefully, the second at once, and the third ends the viewer.

        Returns an exit code for the third.
        """
        self._requested_by = "Ctrl-C"
        if at_prompt and not self.interrupt_count:
            self.interrupt_count = 2  # a rank at the debugger's prompt cannot save, so skip the graceful stop
        else:
            self.interrupt_count += 1

        if self.interrupt_count > 2:
            self._display.message("exiting; an immediate stop was requested")
            return Exit.INTERRUPTED
        if self.interrupt_count == 1:
            action, options = stop_requests.passing_on(signal.SIGINT)
            self._is_at_terminal = is_in_foreground()
            if self._is_at_terminal:
                options["at_terminal"] = True
            self._request((action, options), "{}; press Ctrl-C again to stop immediately")
        else:
            self.pending_request = ("stop", {"now": True})
            self._display.message("stopping immediately")
        return None

    def on_signal(self, number: int, *, is_passed: bool, term_stops: bool) -> None:
        """Handle a signal other than SIGINT, which normally means a preemption."""
        if not self.interrupt_count:  # after Ctrl-C, that remains the stop's cause
            self._requested_by = signal.Signals(number).name

        # Slurm sends SIGTERM for `scancel` too. With `term_stops`, ask it why, so that a cancelled job is stopped.
        if number == signal.SIGTERM and term_stops and slurm_job.request_for_term() == "stop":
            self._request(("stop", {}), "TERM: {}")
            return
        if self.interrupt_count:  # Ctrl-C has asked for a stop already, which must not become a preemption
            if self._is_at_terminal:  # but a script that keeps working must no longer outlast the grace period
                self.pending_request = self.pending_request or ("stop", {})
            return

        # A script that zrun does not save for is ended by SIGTERM, or by this very signal if it `is_passed` on.
        request = stop_requests.passing_on(number) if is_passed else ("preempt", {})
        self._request(request, signal.Signals(number).name + ": {}")

    def pass_on_warning(self, number: int, task: TaskSignals) -> bool:
        """End the job by giving Slurm's warning signal to the script. Return False if it has no handler for that."""
        if warning_request := task.request_for(number):
            self._requested_by = signal.Signals(number).name
            self._request(warning_request, self._requested_by + ": {}")
            return True
        if notice := task.describe_unhandled(number):
            self._display.message(notice)
        return False

    def _request(self, request: stop_requests.Request, template: str) -> None:
        """Send the request for a signal, and announce it to the user.

        A `request` such as `("preempt", {})` is sent at once, because asking Slurm or reading the run directory may be
        slow. If Slurm then says when it will kill the job, the request is sent again with that time.
        """
        is_repeated = request == self._last_request
        self.pending_request = self._last_request = request
        self.send_pending()

        action, options = request
        # Ctrl-C comes from the user, so Slurm is not asked for a deadline.
        if (
            not self.interrupt_count
            and not self._leaves_slurm_to_launch()
            and (killed_in_s := slurm_job.seconds_until_kill()) is not None
        ):
            request = self.pending_request = (action, options | {"killed_in_s": killed_in_s})
            self.send_pending()

        if not is_repeated:  # the same signal may come twice
            self._announce(request, template)

    def _leaves_slurm_to_launch(self) -> bool:
        """Whether this is one of srun's many tasks, whose launch gets the signal too, and asks Slurm once for all."""
        folder = self._target.folder
        return folder is not None and env.is_one_of_several_tasks() and running_launch(folder) is not None

    def _announce(self, request: stop_requests.Request, template: str) -> None:
        """Print the template, filled in with what the request will do."""
        folder = self._target.folder
        # The job may be a command that has called torchrun. That launch gets the signal too, and announces it.
        if folder is not None and running_launch(folder):
            return

        action, options = request
        grace_s = self._grace_s(action)
        # If this job is such a launch, `zrun stop` also ends its command. The resulting SIGTERM is no preemption.
        if folder is not None and slurm_record.is_stop_requested(folder):
            request = ("stop", options)
        plan = stop_requests.describe(request, self._save_times, grace_s, has_script_saved=self._has_script_saved)
        self._display.message(template.format(plan))

    def _grace_s(self, action: str) -> float:
        """Return the time that the job allows for a request, or infinity if unknown, as without a run directory."""
        spec = read_spec(self._target.folder)
        grace_s = spec["preempt"]["grace_s"] if action == "preempt" else spec["stop_grace_s"]
        return grace_s or math.inf

    def send_pending(self) -> None:
        """Send the pending request. It is retried at each poll until the coordinator accepts it."""
        if not self.pending_request:
            return
        action, options = self.pending_request
        try:
            self._poller.client().send_command(self._target.job, action, options, by=self._requested_by)
        except UsageError:
            pass  # the job has already finished, which the status will show
        except (NotAllowedError, NotFoundError):
            raise
        except ZrunError:
            return  # the poller reports the outage; the request stays pending
        self.pending_request = None

    def look_for_stop_file(self, status: StatusView, now: float) -> None:
        """Under Slurm, pass on a `zrun stop` that came before the coordinator listened, or could not reach it."""
        folder = self._target.folder
        if folder is None or now < self._next_stop_file_check or slurm_job.from_env() is None:
            return
        self._next_stop_file_check = now + STOP_FILE_S
        if status["state"] != JobState.STOPPING and slurm_record.is_stop_requested(folder):
            self._requested_by = "`zrun stop`"
            self.pending_request = self.pending_request or ("stop", {})

    def is_stop_known(self, status: StatusView) -> bool:
        """Whether the user has been told of this stop already, so that the viewer need not print its reason."""
        # `_request` has announced this viewer's own request. But a reason with a remark on the stop says more, and so
        # does an open incident.
        has_news = status.get("reason_code") != ReasonCode.STOP_REQUESTED or last_incident(status)["open"]
        if self._last_request is not None and not has_news:
            return True
        # A job that takes no steps and has launches only runs a command. Those launches announce the stop themselves.
        folder = self._target.folder
        return folder is not None and not status["step"] and bool(read_launches(folder))
