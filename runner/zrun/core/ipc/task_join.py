"""The protocol by which a task of srun leaves its own job for the joined one. See worker/command/tasks for the design.

The task's `zrun` command and its shim each listen on an abstract Unix socket that is named after the task's own job.
Messages are framed as in guests.py.

1. The rank sends the command a `JoinRequest`, and waits on that connection.
2. The command passes the connection to the shim, which stops serving its agent and answers. From then on, the shim
   ends with the command, until it has a new agent.
3. The command kills the supervisor, the coordinator and the agent, and starts a node of the joined job.
4. That node's agent sends the shim what it would have started a new shim with.
5. The shim activates the rank through the connection of step 1, as it does a standby.

If the script has not begun, steps 2, 4 and 5 are left out, and the shim ends the rank and itself.

Standard library only.
"""

import socket
from dataclasses import dataclass
from typing import Any, Final

from zrun.core.ipc import console, guests

COMMAND: Final = "command"
SHIM: Final = "shim"
_TIMEOUT_S: Final = 6 * guests.TIMEOUT_S
"""All tasks of a node start their agents at once, on a machine that may be short of CPUs."""


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """What a task's rank tells its command.

    Attributes:
        launch: The fields of the joined job's Launch.
        variables: The environment for that launch.
        command_folder: The path of the rank's CommandFolder.
        local_folders: The own job's folders outside its run directory.
        is_running: The script has begun, and its process is to go on.
        new_paths_file: Lists what the script has created, in case the job starts it again after all. It may be "".

    """

    launch: dict[str, Any]
    variables: dict[str, str]
    command_folder: str
    local_folders: list[str]
    is_running: bool
    new_paths_file: str


def listen(job: str, program: str) -> socket.socket | None:
    """Return a socket whose `accept` does not block, or None if its address is taken."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(_address(job, program))
        listener.listen()
    except OSError:
        listener.close()
        return None
    listener.setblocking(False)
    return listener


def accept(listener: socket.socket) -> socket.socket:
    """Return the next connection. Raises OSError if there is none, or if it is another user's."""
    connection, _ = listener.accept()
    return _checked(connection)


def connect(job: str, program: str) -> socket.socket:
    """Connect to the job's COMMAND or SHIM. Raises OSError."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(_address(job, program))
    except OSError:
        connection.close()
        raise
    return _checked(connection)


def _checked(connection: socket.socket) -> socket.socket:
    if not console.is_same_user(connection):
        connection.close()
        raise PermissionError("the other end belongs to another user")
    connection.settimeout(_TIMEOUT_S)
    return connection


def _address(job: str, program: str) -> str:
    return console.address(f"zrun-task-{program}-{job}")
