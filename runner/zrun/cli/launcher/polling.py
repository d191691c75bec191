"""Polls a job's coordinator for the command that follows the job, and waits for the coordinator if it is down.

An outage is normally short, because the run's supervisor restarts the coordinator. The wait is given up only if no
process is left that could do so.
"""

from typing import TYPE_CHECKING, Any, Final

from zrun.cli.launcher.lease_watch import LeaseWatch
from zrun.cli.output.display import Display
from zrun.client import slurm_queue
from zrun.client.lookup import Target, is_supervised
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError, UsageError, ZrunError
from zrun.core.states import FINAL
from zrun.decisions.views.decoding import decode_status
from zrun.launch.supervisor.files import living_children
from zrun.launch.supervisor.start import StartedSupervisor, explain_failure, raise_if_taken_over

if TYPE_CHECKING:  # imported later, while the coordinator starts
    from zrun.client.http import Client

GONE_AFTER_S: Final = 3.0
"""Give up after the coordinator has been unreachable for this long and there is no supervisor to restart it."""
REPLACED_WITHIN_S: Final = 60.0
"""The longer limit while a process of the run, such as its agent, is alive and may start another supervisor."""


class CoordinatorPoller:
    """Keeps one client, which it replaces after a failed poll. Tells the user when an outage begins and ends.

    `outside_allocation` means that the job runs in a Slurm allocation, and this command outside it.
    """

    def __init__(self, target: Target, display: Display, *, outside_allocation: bool) -> None:
        self._target = target
        self._display = display
        self._outside_allocation = outside_allocation
        self._client: Client | None = None
        self._unreachable_since: float | None = None
        self._lease_watch = LeaseWatch(target.folder) if target.folder and not target.coordinator else None

    def client(self) -> "Client":
        if self._client is None:
            self._client = self._target.client()
        return self._client

    def poll_status(self, now: float, supervisor: StartedSupervisor | None = None) -> dict[str, Any] | None:
        """Return the status, or None while the coordinator is down. Raises ZrunError if it will not be restarted.

        `supervisor` is given if this command has started it.
        """
        if supervisor is not None:
            raise_if_taken_over(self._target.job, supervisor)
        if self._lease_watch is not None and (warning := self._lease_watch.poll(now)):
            self._display.say_once(f"warning: {warning}")
        try:
            status = self.client().status(self._target.job)
        except (NotAllowedError, NotFoundError, UsageError):
            raise  # the coordinator has answered with a refusal, so waiting would not help
        except ZrunError:  # unreachable or an internal error; it will be restarted
            self._client = None  # it may come back at another address
            return self._handle_outage(now, supervisor)
        if self._unreachable_since is not None:
            self._unreachable_since = None
            self._display.message("the coordinator is back")
        return status

    def _handle_outage(self, now: float, supervisor: StartedSupervisor | None) -> dict[str, Any] | None:
        """Report that the coordinator does not answer, and return the verdict if the job has finished meanwhile."""
        if (verdict := self.final_verdict()) is not None:
            return verdict
        if self._unreachable_since is None:
            self._unreachable_since = now
            self._display.message(self._describe_outage())
        if cause := self._target.crash_loop():
            self._display.say_once(cause)
        self._raise_if_gone(now - self._unreachable_since, supervisor)
        return None

    def _raise_if_gone(self, outage_s: float, supervisor: StartedSupervisor | None) -> None:
        """Raise ZrunError if the run has no supervisor to restart its coordinator, and none has come in time."""
        folder = self._target.folder
        # `coordinator` is the address of a standalone one. That has no supervisor, and is waited for indefinitely.
        is_unsupervised = folder is not None and not self._target.coordinator and not is_supervised(folder)
        if supervisor is not None:
            supervisor.poll()  # reaps it if it has exited
        if folder is None or not is_unsupervised:
            return  # keep waiting: the coordinator is a standalone one, or its supervisor will restart it

        may_get_new_supervisor = living_children(folder)
        patience_s = REPLACED_WITHIN_S if may_get_new_supervisor else GONE_AFTER_S
        if outage_s < patience_s:
            return
        if self._outside_allocation:
            raise UnreachableError(f"{self._target.job}: its first node does not answer")
        raise ZrunError(
            f"{self._target.job}: neither its coordinator nor its supervisor is alive ({explain_failure(folder)})",
            self._target.resume_hint(),
        )

    def _describe_outage(self) -> str:
        message = "the coordinator does not answer; waiting for it"
        if not self._outside_allocation:
            return message

        slurm_standing = slurm_queue.look_up(self._target.folder)
        if slurm_standing is not None and slurm_standing.is_suspended:
            return f"{slurm_standing.describe()}; waiting for Slurm to resume it"
        return f"{message}, or for Slurm to requeue the job"

    def final_verdict(self) -> dict[str, Any] | None:
        """Return the contents of verdict.json, if they say that the job has finished."""
        verdict_json = self._target.verdict_json()
        return verdict_json if decode_status(verdict_json)["state"] in FINAL else None
