"""Has the tasks of a command with an unfinished joined run meet before their scripts start.

The run's folder `tasks` has an empty file that is named after the command's key. There is no process group's store
yet, so the tasks meet in that folder:

1. Task 0 listens on a free port, and publishes its addresses.
2. Each other task connects once, which also tells it an address that it can reach.
3. Task 0 decides for the join once all have come. Any task that has waited too long decides against it. The first
   decision that is written holds for all.

Without the join, the tasks start as they would in a new run.
"""

import hashlib
import json
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host import atomic_files, procfs, trust
from zrun.core.host.ports import free_port
from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.task_files import join_records
from zrun.worker.command.earlier_launches import would_resume

_WAIT_S: Final = 120.0
_CONNECT_S: Final = 5.0
_POLL_S: Final = 0.1
_JOIN: Final = "join"
_SEPARATE: Final = "separate"

Endpoint = tuple[str, int]


def command_key(context: CommandContext, arguments: list[str], workdir: str) -> str:
    """Return what is equal if the same command runs the same program with the same arguments."""
    parts = [context.name, context.words, arguments, workdir, env.get("SLURM_ARRAY_TASK_ID")]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


def find_run(context: CommandContext, key: str) -> RunFolder | None:
    """Return an unfinished run in which this command's tasks have joined. All tasks find the same one."""
    for folder in map(RunFolder, sorted(procfs.list_or_empty(Path(context.runs)))):
        with suppress(OSError):  # the run is another user's
            has_key = reads.exists(join_records(folder) / key)
            # The modes are the user's decision, as for any run that resumes. `chmod -R g+rwX` must not hide this one.
            places = (folder.root, join_records(folder))
            if has_key and would_resume(context, folder) and not any(map(trust.describe_foreign_ownership, places)):
                return folder
    return None


class Meeting:
    """One task's part. `name` tells the meeting from all others in the folder."""

    def __init__(self, folder: Path, name: str, wait_s: float = _WAIT_S) -> None:
        self._name = name.encode()
        self._addresses_file = folder / f"{name}.addresses"
        self._decision_file = folder / f"{name}.decision"
        self._deadline = time.monotonic() + wait_s

    def attend(self, number: int, size: int) -> Endpoint | None:
        """Return where the nodes of the joined job meet, or None if the tasks stay apart. Raises OSError."""
        endpoint = self._report() if number else self._gather(size)
        while endpoint is not None and self._is_open():
            time.sleep(_POLL_S)
        self._decide(_SEPARATE)
        return endpoint if self._decision_file.read_text() == _JOIN else None

    def _gather(self, size: int) -> Endpoint:
        port = free_port()
        hosts = [socket.gethostname(), *env.select(("SLURMD_NODENAME", "MASTER_ADDR")).values()]
        missing = size - 1
        with socket.create_server(("", port), backlog=size) as listener:
            listener.settimeout(_POLL_S)
            atomic_files.write_json(self._addresses_file, [[host, port] for host in hosts])
            while missing and self._is_open():
                with suppress(OSError), listener.accept()[0] as connection:
                    connection.settimeout(_CONNECT_S)
                    if connection.recv(len(self._name)) == self._name:
                        missing -= 1
        if not missing:
            self._decide(_JOIN)
        return hosts[0], port

    def _report(self) -> Endpoint | None:
        while not _exists(self._addresses_file):
            if not self._is_open():
                return None
            time.sleep(_POLL_S)

        for host, port in json.loads(self._addresses_file.read_text()):
            with suppress(OSError), socket.create_connection((host, port), _CONNECT_S) as connection:
                connection.sendall(self._name)
                return host, port
        return None

    def _is_open(self) -> bool:
        return time.monotonic() < self._deadline and not _exists(self._decision_file)

    def _decide(self, proposal: str) -> None:
        if not _exists(self._decision_file):
            with suppress(FileExistsError):
                atomic_files.create_exclusive(self._decision_file, proposal.encode())


def _exists(file: Path) -> bool:
    """List the folder, because an NFS client may remember for a minute that a name was missing."""
    return file in file.parent.iterdir()
