"""Carries a shim and its running rank from the own job of an srun task into the joined job. Standard library only.

This file has the shim's and the new agent's sides of core/ipc/task_join.py.
"""

import os
import select
import signal
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zrun.core import env
from zrun.core.host import procfs, syscalls
from zrun.core.host.procfs import Proc
from zrun.core.ipc import console, guests, task_join
from zrun.core.ipc.shim_start import start_shim

if TYPE_CHECKING:
    from subprocess import Popen


@dataclass(frozen=True, slots=True)
class Transfer:
    """The shim's `arguments` in the joined job, and the rank that waits on `connection` to be activated there."""

    arguments: list[str]
    proc: Proc
    connection: socket.socket


def await_transfer(listener: socket.socket) -> Transfer | None:
    """Answer the task's command, and wait for the new agent. Return None if the command asks for nothing, or dies."""
    with suppress(OSError), task_join.accept(listener) as command:
        _, (descriptor,) = guests.receive(command)
        connection = socket.socket(fileno=descriptor)
        guests.send(command, {})
        if command in select.select([command, listener], [], [])[0]:
            return None

        with task_join.accept(listener) as agent:
            message, (control, beats, log) = guests.receive(agent)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.close(log)
        arguments = [*message["arguments"], "--control", str(control), "--beats", str(beats)]
        return Transfer(arguments, _peer_of(connection), connection)
    return None


class _TransferredShim:
    """A shim that is not the agent's child."""

    def __init__(self, proc: Proc) -> None:
        self.pid = proc.pid
        self._started = proc.started

    def kill(self) -> None:
        syscalls.send(self.pid, signal.SIGKILL, self._started)

    def wait(self, timeout: float) -> None:
        """Do nothing, because only its parent can reap it."""


def take_over_or_start_shim(
    arguments: Sequence[str], control: int, beats: int, log: int
) -> "_TransferredShim | Popen[bytes]":
    """In the agent, take over the shim of the task's own job if one is waiting, or else start a new one."""
    if own_job := env.get(env.TASK_JOB):
        with suppress(OSError), task_join.connect(own_job, task_join.SHIM) as shim:
            guests.send(shim, {"arguments": list(arguments)}, [control, beats, log])
            return _TransferredShim(_peer_of(shim))
    return start_shim(arguments, control, beats, log)


def _peer_of(connection: socket.socket) -> Proc:
    pid = console.peer_pid(connection)
    return Proc(pid, procfs.read_start_time(pid))
