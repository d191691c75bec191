"""Starts a run's supervisor in the background, waits for the coordinator, and explains startup failures."""

import math
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import urlsplit

from zrun.client.lookup import Target, is_supervised, read_address, read_json
from zrun.client.stored import read_state, read_supervisor
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError, ZrunError
from zrun.core.host import atomic_files
from zrun.core.host.file_system import is_network
from zrun.core.interpreters import own_command
from zrun.core.ipc.descriptors import Offer
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.formats.logs.process_log import format_for_display, read_tail
from zrun.launch.supervisor import backend, slurm_job
from zrun.launch.supervisor.files import living_children, log_path
from zrun.launch.supervisor.guest import GuestSupervisor
from zrun.launch.supervisor.process import open_log, terminate_with_parent
from zrun.launch.supervisor.run_lease import TAKEN_OVER

STARTS_WITHIN_S: Final = 90.0
ENDS_WITHIN_S: Final = 40.0
LOCK_STAYS_S: Final = 150.0
"""A network file server may take this long to release the lock of a machine that has failed."""


class StartedSupervisor(Protocol):
    """A supervisor's process, or the thread that takes its place. It has this part of Popen's interface."""

    @property
    def pid(self) -> int: ...

    def poll(self) -> int | None: ...

    def terminate(self) -> None: ...


def request_resume(folder: RunFolder, options: dict[str, object]) -> None:
    """Write a resume request for the coordinator, and reset verdict.json to PENDING."""
    verdict = read_json(folder.verdict_file)
    if verdict:
        pending = {"state": "PENDING", "reason": "about to be resumed", "reason_code": None, "exit_code": None}
        # After an upgrade, the coordinator compares its replay with these (migrations/replay.py).
        before_resume = {key: verdict[key] for key in pending if key in verdict}
        atomic_files.write_json(folder.verdict_file, {"before_resume": before_resume, **verdict, **pending})
    atomic_files.write_json(folder.resume_request, stamp(options))


def start_supervisor(folder: RunFolder, parent_run: RunFolder | None = None) -> StartedSupervisor:
    """Start the supervisor, normally as a process in a new session, unaffected by Ctrl-C or a closed terminal.

    `parent_run` is set if this launch comes from a command that zrun already runs as a job. If possible, the launch
    becomes that job's *guest*: it uses the job's coordinator and agent, and its supervisor is a thread of this process.
    """
    run_backend = backend.read(folder)  # says how the agents are started
    # A fixed port means that other nodes join by themselves. In a Slurm step, this is then one task of a multi-node
    # srun. Slurm might not find a supervisor that outlives the task, or would kill it. So the supervisor gets SIGTERM
    # when the task dies, and preempts the job.
    ends_with_task = run_backend.port and slurm_job.step()

    old_address = read_address(folder)
    port = (urlsplit(old_address).port or 0) if old_address else 0  # a resumed run keeps its port if it can
    # The old address would pass for that of the new coordinator.
    folder.coordinator_address_file.unlink(missing_ok=True)

    # A guest must have the default backend, which is one local agent. It must also have no *offer*: extra descriptors
    # of the command, as in `3<data`. Only a supervisor process can pass those on to the rank.
    offer = Offer.from_env()
    has_default_backend = run_backend == backend.Backend(host=run_backend.host)  # on whichever address
    may_be_guest = has_default_backend and offer is None
    if parent_run is not None and may_be_guest and (guest := GuestSupervisor.start(folder, parent_run, port)):
        return guest

    with open_log(folder.supervisor_log) as log:
        return subprocess.Popen(
            [*own_command("zrun.launch.supervisor.main"), str(folder.root), str(port)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=folder.root,
            pass_fds=offer.numbers if offer else (),
            start_new_session=True,
            preexec_fn=terminate_with_parent() if ends_with_task else None,  # noqa: PLW1509 - one system call
        )


def wait_for_coordinator(target: Target, supervisor: StartedSupervisor, listening: Callable[[], None]) -> None:
    """Wait until the coordinator serves the job. Raises ZrunError with the log's tail if it cannot start.

    `listening` is called once its address is known, which is before the ranks start.
    """
    folder = target.folder
    assert folder is not None
    deadline = time.monotonic() + STARTS_WITHIN_S

    def wait_until(is_done: Callable[[], object]) -> None:
        while not is_done():
            if supervisor.poll() is not None:
                raise_if_taken_over(target.job, supervisor)
                raise ZrunError(explain_failure(folder), f"see {folder.root}/*.log")
            if time.monotonic() >= deadline:
                why = f"the coordinator did not answer within {STARTS_WITHIN_S:.0f} s"
                raise ZrunError(why, explain_failure(folder))
            time.sleep(0.02)

    wait_until(partial(read_address, folder))
    listening()
    wait_until(partial(_serves, target))


def raise_if_taken_over(job: str, supervisor: StartedSupervisor) -> None:
    """Raise ZrunError if the supervisor has ended its job, because another launch has taken the run."""
    if supervisor.poll() == TAKEN_OVER:
        raise ZrunError(
            f"another launch has taken {job} over while this one showed no sign of life, so this one has ended",
            f"`zrun status {job}` shows the run",
        )


def _serves(target: Target) -> bool:
    try:
        with target.client(timeout_s=2.0) as client:
            client.status(target.job)
    except (UnreachableError, NotFoundError, NotAllowedError):
        return False  # not serving yet, or another program still has the address
    return True


def wait_for_end(folder: RunFolder, limit_s: float = math.inf) -> bool:
    """Wait for a finished job's supervisor to exit. Return False on timeout.

    If the supervisor was killed, wait for its children instead. They exit by themselves once the job is final.
    """
    deadline = time.monotonic() + min(limit_s, LOCK_STAYS_S if is_network(folder.root) else ENDS_WITHIN_S)
    while is_supervised(folder) or (read_state(folder) in FINAL and living_children(folder)):
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.05)
    return True


def explain_failure(folder: RunFolder) -> str:
    """Return the supervisor's failure message and the tail of the failed program's log."""
    supervisor = read_supervisor(folder)
    failure_reason = supervisor["failed"]
    program = supervisor["failed_program"] or "coordinator"
    lines = last_lines(log_path(folder, program), 8)
    if not failure_reason and not lines:  # the supervisor may have died before it started anything
        program = "supervisor"
        lines = last_lines(folder.supervisor_log, 8)
    text = failure_reason or "the supervisor ended before the coordinator answered"
    log_tail = "\n".join(f"    {format_for_display(line)}" for line in lines)
    return text + (f"; the end of {program}.log:\n{log_tail}" if lines else "")


def last_lines(path: Path, count: int) -> list[str]:
    """The last lines of a text file, reading at most 64 KiB of it; [] if there is none."""
    return read_tail(path).splitlines()[-count:]
