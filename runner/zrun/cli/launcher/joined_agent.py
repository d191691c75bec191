"""Looks after the agent that join.py has started on a node other than the first, until that agent exits.

Meanwhile the command shows the ranks' output, passes on signals, and notices if the first node has been replaced.
"""

import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from zrun.agent.node_command import NodeCommand
from zrun.cli.launcher.first_node import FirstNodeJob
from zrun.cli.output import console
from zrun.cli.output.display import Display
from zrun.client.http import Client
from zrun.core.errors import ZrunError
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import decode_status
from zrun.launch import stop_requests
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.task_signals import TaskSignals

_HEALTH_S: Final = 6.0
"""The interval between checks on the first node.

If the first node has been replaced, each check sends the agent a SIGINT. The first asks it to stop its ranks. The
interval is long enough for the agent to take the second as a new request, which is to kill them.
"""


@dataclass(slots=True)
class JoinedAgent:
    """This node's running agent, and the `job` that it serves."""

    process: "subprocess.Popen[bytes]"
    command: NodeCommand
    """The files through which this command and the agent talk."""
    job: FirstNodeJob
    folders: tuple[RunFolder, ...]
    """Where the coordinator's address and token are published."""
    find_live_job: Callable[[], FirstNodeJob | None]
    """Returns the job that the first node has now, if it answers."""
    stop_signals: frozenset[int] = frozenset()
    """The signals that end the job on all nodes. The agent handles the others."""
    srun_task_signals: TaskSignals | None = None
    """Set if this node is a task of srun, whose script may handle Slurm's warning of the time limit itself."""

    def follow(self, display: Display, signals: SignalQueue) -> set[int]:
        """Show the ranks' output until the agent exits. Return the signals that arrived."""
        received: set[int] = set()
        checked_at = time.monotonic()
        missed_checks = 0
        while self.process.poll() is None:
            for number in signals.wait(0.1):
                self._on_signal(number, again=number in received)
                received.add(number)
            display.show_new_lines()

            if time.monotonic() - checked_at >= _HEALTH_S:
                missed_checks = 0 if self.job.is_live() else missed_checks + 1
                if missed_checks > 1:  # a single miss may only mean that the first node is busy
                    self._look_for_new_first_node()
                checked_at = time.monotonic()

        while display.show_new_lines():
            pass
        return received

    def _on_signal(self, number: int, *, again: bool) -> None:
        if self.srun_task_signals is not None and number == signal.SIGTERM:
            self.srun_task_signals.pass_on_term()  # a script that has been warned may be waiting for this signal
        if self.srun_task_signals is not None and number in WARNINGS:
            _pass_on_warning(self.job, self.srun_task_signals, number)
        elif number not in self.stop_signals:
            self.process.send_signal(number)
        elif not _request_stop(self.job, number, again=again):
            self.process.send_signal(signal.SIGINT)  # the request has failed, so stop at least this node

    def _look_for_new_first_node(self) -> None:
        """The first node has stopped answering. See whether it is back at another address, or with a new job."""
        live_job = self.find_live_job()
        if live_job is None or live_job == self.job:
            return  # it is still silent, or answers again as before

        # If only the address or the token has changed, rewrite them. The agent reads them for each connection, so it
        # stays alive, and with it the snapshots in this node's memory.
        if (live_job.id, live_job.submitted_at) == (self.job.id, self.job.submitted_at):
            with suppress(OSError):  # the script may have deleted the folders
                live_job.publish_coordinator(*self.folders)
                self.job = live_job
                console.say(f"zrun: the first node is back, at {live_job.address}")
        if self.job == live_job:
            return  # the rewrite has worked

        # The agent cannot go on with its job, so it must end this node's ranks, and exit.
        if live_job.id == self.job.id:
            self.command.mark_replaced()  # tells the agent that a new first node continues the run
        self.process.send_signal(signal.SIGINT)  # repeated at each check, until the agent stops waiting for a save


def _pass_on_warning(job: FirstNodeJob, task: TaskSignals, number: int) -> None:
    """Pass Slurm's warning of the time limit to the script. If it has no handler for the signal, preempt the job."""
    with suppress(ZrunError), Client(job.address, job.token) as client:  # Slurm warns the first task too
        task.update(decode_status(client.status(job.id)))
        request = task.request_for(number) or ("preempt", {})
        client.send_command(job.id, *request, by=signal.Signals(number).name)


def _request_stop(job: FirstNodeJob, number: int, *, again: bool) -> bool:
    """Ask the coordinator to end the job, and return whether that worked. `again` means a repeated signal."""
    interrupt = number == signal.SIGINT
    request = ("stop", {"now": True}) if interrupt and again else stop_requests.passing_on(number)
    try:
        with Client(job.address, job.token) as client:
            client.send_command(job.id, *request)
    except ZrunError:
        return False
    hint = "; press Ctrl-C again to stop immediately" if interrupt and not again else ""
    console.say(f"zrun: stopping the job on all nodes{hint}")
    return True
