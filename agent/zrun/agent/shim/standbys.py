"""Starts and activates standbys: processes that have preloaded the job's modules and wait to become ranks.

Unlike the job's other processes they survive the end of an attempt, but not of the shim. Standard library only.

The shim binds the rendezvous port and hands the socket to the first rank's standby, so that nothing can take the port
in between.
"""

import json
import os
import selectors
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from signal import SIGKILL
from typing import Final

from zrun.agent.shim.messages import ActivateRequest, ShimMessage, StandbyRequest
from zrun.agent.shim.process_tree import ProcessTree
from zrun.agent.shim.spawn import Spawned
from zrun.core.host import procfs, syscalls
from zrun.core.host.procfs import Proc

GO: Final = b"go"
_HURRY: Final = b"hurry"
_BACKLOG: Final = 2048


class NotReadyError(Exception):
    """The standbys could not be activated, and no rank was started."""


@dataclass(slots=True)
class _Standby:
    rank: int
    proc: Proc
    control_socket: socket.socket
    child: Spawned | None
    """None for an adopted process."""
    ready: bool = False


class Standbys:
    """The shim's standbys, at most one per rank.

    Each has a `control_socket` to the shim. It reports there when its imports are done, and `activate` later sends it
    the rank's environment and arguments. From then on it is an ordinary process of the attempt.
    """

    def __init__(
        self, selector: selectors.BaseSelector, send: Callable[[ShimMessage], None], process_tree: ProcessTree
    ) -> None:
        self._selector = selector
        self._send = send
        self._process_tree = process_tree
        self._by_rank: dict[int, _Standby] = {}

    def spawn(self, request: StandbyRequest, stdin: int = subprocess.DEVNULL) -> None:
        """Start a standby, with its control socket's descriptor appended to argv. The outcome is reported later."""
        rank = int(request["rank"])
        self._kill(rank)
        shim_end, standby_end = socket.socketpair()
        try:
            with standby_end:
                argv = [*request["argv"], str(standby_end.fileno())]
                child = Spawned(request | {"argv": argv}, stdin, inherit=(standby_end.fileno(),))
        except OSError as error:
            shim_end.close()
            self._send({"said": "standby-gone", "rank": rank, "left_out": "", "why": str(error)})
            return

        stat = procfs.read_stat(child.pid)
        self._process_tree.exempt_from_kill(child.pid)
        shim_end.setblocking(False)
        self._selector.register(shim_end, selectors.EVENT_READ)
        self._by_rank[rank] = _Standby(rank, Proc(child.pid, stat.started if stat else 0), shim_end, child)
        self._send({"said": "standby-started", "rank": rank, "pid": child.pid})

    def adopt(self, rank: int, proc: Proc, control_socket: socket.socket) -> None:
        """Take a child that already waits for its activation as a ready standby."""
        control_socket.setblocking(False)
        self._selector.register(control_socket, selectors.EVENT_READ)
        self._by_rank[rank] = _Standby(rank, proc, control_socket, child=None, ready=True)
        self._send({"said": "standby-ready", "rank": rank, "pid": proc.pid})

    def read_status(self, fileobj: object) -> None:
        """Read a standby's status, and pass it on to the agent. Does nothing if `fileobj` is no standby's socket.

        The status is "ready", or "leave out PACKAGE" if the next standby must not preload that package.
        """
        standby = next((candidate for candidate in self._by_rank.values() if candidate.control_socket is fileobj), None)
        if standby is None:
            return
        try:
            text = standby.control_socket.recv(4096).decode("utf-8", "replace").strip()
        except OSError:
            text = ""

        if text == "ready":
            standby.ready = True
            self._send({"said": "standby-ready", "rank": standby.rank, "pid": standby.proc.pid})
        else:  # it has ended, or is about to
            # `_kill` returns an error if the standby never started.
            why = str(self._kill(standby.rank) or "the process exited")
            left_out = text.removeprefix("leave out ") if text.startswith("leave out ") else ""
            self._send({"said": "standby-gone", "rank": standby.rank, "left_out": left_out, "why": why})

    def hurry(self) -> None:
        """Tell the standbys to finish their imports at full speed."""
        for standby in self._by_rank.values():
            with suppress(OSError):  # its exit is reported by `read_status`
                standby.control_socket.send(_HURRY)

    def activate(self, request: ActivateRequest, began: Callable[[int, Proc], None]) -> None:
        """Activate all requested standbys or none, and call `began` for each rank. Raises NotReadyError."""
        if rank_offset := request["first"]:  # a spare node takes the place of a lost one, and gets its ranks
            self._offset_ranks(rank_offset)
        configs = {int(rank): text for rank, text in request["ranks"].items()}
        for rank in configs:
            if rank not in self._by_rank or not self._by_rank[rank].ready:
                raise NotReadyError(f"no standby is ready for rank {rank}")

        with ExitStack() as stack:
            listener = None
            if request["port"]:  # this node hosts the rendezvous store
                listener = stack.enter_context(_open_listener(request["host"], request["port"]))
            try:
                for rank, text in configs.items():
                    self._hand_over(self._by_rank[rank], text, listener if rank == min(configs) else None)
            except OSError as error:
                self.drop()  # some may already have been activated
                raise NotReadyError(f"cannot reach a standby: {error}") from error

        for rank in sorted(configs):
            proc = self._by_rank[rank].proc
            self._forget(rank)
            # The process is no longer exempt from the kill at the end of the attempt.
            self._process_tree.take(proc.pid)
            began(rank, proc)

    def _offset_ranks(self, first: int) -> None:
        """Renumber the standbys of a spare node, which were started from 0 before the node's ranks were known."""
        for standby in self._by_rank.values():
            standby.rank += first
        self._by_rank = {standby.rank: standby for standby in self._by_rank.values()}

    def _hand_over(self, standby: _Standby, text: str, listener: socket.socket | None) -> None:
        """Pass the rank's config in an anonymous file, because it holds secrets and may exceed the socket buffer."""
        config_fd = syscalls.anonymous_file(f"zrun-rank-{standby.rank}")
        try:
            with os.fdopen(os.dup(config_fd), "wb") as file:
                file.write(text.encode())  # JSON has already escaped any invalid UTF-8
            os.lseek(config_fd, 0, os.SEEK_SET)
            socket.send_fds(
                standby.control_socket, [GO], [config_fd, *([listener.fileno()] if listener is not None else [])]
            )
        finally:
            os.close(config_fd)

    def drop(self) -> None:
        """Kill all standbys without reporting their exits."""
        for rank in [*self._by_rank]:
            self._kill(rank)

    def _kill(self, rank: int) -> OSError | None:
        """Kill the rank's standby. Return the error that has kept it from starting, if any."""
        standby = self._by_rank.get(rank)
        if standby is None:
            return None
        self._process_tree.forget(standby.proc.pid)
        syscalls.send(standby.proc.pid, SIGKILL, standby.proc.started)
        return self._forget(rank)

    def _forget(self, rank: int) -> OSError | None:
        """Drop a standby's record and socket without killing it. Return the error of its start, if any."""
        standby = self._by_rank.pop(rank)
        self._selector.unregister(standby.control_socket)
        standby.control_socket.close()
        return None if standby.child is None else standby.child.close()


def _open_listener(host: str, port: int) -> socket.socket:
    """Open the store's listening socket; without a host, on all addresses like torchrun. Raises NotReadyError."""
    is_dual_stack = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=_BACKLOG, dualstack_ipv6=is_dual_stack)
    except OSError as error:
        raise NotReadyError(f"port {port}: {error}") from error


def pack_rank_config(env: dict[str, str], argv: list[str]) -> str:
    """Serialize what a standby needs to become a rank."""
    return json.dumps({"env": env, "argv": argv})
