"""Resolves a JOB argument to its run directory, coordinator and status.

`find` looks the argument up in the *registry*, the user's index of launched runs, and then in ./runs. It returns a
`Target`, which takes the job's status from the first source that applies:

1. verdict.json, if the job has finished.
2. The coordinator, over HTTP. That is either the run's own (*embedded*) or one that serves many jobs (*standalone*).
3. The last known status in verdict.json, with an explanation of why no coordinator answers.
"""

import fcntl
import os
import socket
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zrun.client import registry, slurm_queue, slurm_record, unlisted_runs
from zrun.client.job_argument import choose, find_by_slurm_job
from zrun.client.resume_hints import suggest_resume
from zrun.client.slurm_standing import Phase
from zrun.client.stored import read_coordinator, read_launches, read_spec, read_state, read_supervisor
from zrun.core import env
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError, UsageError, ZrunError
from zrun.core.host import locks
from zrun.core.host.procfs import read_or_empty
from zrun.core.lenient_json import read_json as read_json  # noqa: PLC0414 - the commands import it from here
from zrun.core.release import without_stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage import reads
from zrun.decisions.views.decoding import StatusView, decode_status
from zrun.decisions.views.no_contact import show_no_contact
from zrun.migrations.wording import add_reason_code, upgrade_reason

if TYPE_CHECKING:
    from zrun.client.http import Client

INTERRUPTED: Final = "INTERRUPTED"


class EndedCommandError(NotFoundError):
    """The id names a command that has ended, and whose run directory is gone.

    In `zrun bash train.sh`, the *command* is a job, and so is each torchrun *launch* in the script. A launch names its
    command as its `host`. zrun removes the command's run directory if the command has only started launches.
    """

    def __init__(self, launch: registry.RunEntry) -> None:
        super().__init__(
            f"job {launch.host!r} has ended, and only the runs of its launches remain",
            f"its last launch is {launch.job}",
        )
        self.launch_job_id = launch.job


@dataclass(frozen=True, slots=True)
class Target:
    """The job that a command acts on. `folder` is None if only a remote coordinator knows the job."""

    job: str
    name: str
    folder: RunFolder | None
    coordinator: str = ""
    """The address of a standalone coordinator, from the command line or the registry."""
    is_guessed: bool = False
    """The run was found only in ./runs, and without its id. It may be a colleague's: all pods may have one uid."""

    def check_chosen(self) -> None:
        """Raise UsageError unless the job is known to be the one that the user means. Call it before any change."""
        if self.is_guessed:
            why = f"{self.job} is in ./runs, but not in your list of runs, so it may be somebody else's"
            raise UsageError(why, f"to change it, give its id or its path, runs/{self.job}")

    def client(self, *, timeout_s: float = 5.0) -> "Client":
        """Create a client without sending a request. Raises UnreachableError if no address is known."""
        from zrun.client.http import Client

        if self.coordinator:
            return Client(self.coordinator, token_from_env(), timeout_s=timeout_s)
        address = read_address(self.folder) if self.folder else None
        if self.folder is None or address is None:
            raise UnreachableError(f"no coordinator is running for {self.job}", self.resume_hint())
        return Client(address, read_token(self.folder), timeout_s=timeout_s)

    def live_client(self) -> "Client":
        """Return a client after checking that the coordinator responds. Raises UnreachableError otherwise."""
        client = self.client()
        try:
            client.status(self.job)
        except UnreachableError as error:
            why = "can be reached from here" if self._hint_if_on_other_machine() else "is alive"
            raise UnreachableError(f"{self.job}: no coordinator {why}", self.resume_hint()) from error
        return client

    def local_folder(self) -> RunFolder:
        """Raises UsageError if the run directory is not on this machine."""
        if self.folder is None:
            raise UsageError(f"the run directory of {self.job} is not on this machine", "run this on one that has it")
        return self.folder

    def _hint_if_on_other_machine(self) -> str:
        """Say how to reach a job that runs on another machine, as seen from a login node. Empty for any other job."""
        machine = read_supervisor(self.folder)["host"] if self.folder else ""
        if self.folder is None or machine in {"", socket.gethostname()} or not is_supervised(self.folder):
            return ""
        slurm_job = read_or_empty(self.folder.slurm_job).split()
        example = f", as with `srun --overlap --jobid={slurm_job[0]} zrun ...`" if slurm_job else ""
        return f"it is running on {machine}, so give this command there{example}"

    def resume_hint(self) -> str:
        """Suggest what to do with a job that does not answer."""
        if elsewhere := self._hint_if_on_other_machine():
            return elsewhere
        standing = slurm_queue.look_up(self.folder)
        if standing is not None and standing.may_continue_run:  # its Slurm job may yet continue it
            return f"{standing.describe()}; follow it with `zrun logs -f {self.job}`, or give `zrun stop {self.job}`"

        return suggest_resume(self.job, self.folder, self.read_verdict(), standing)

    def read_verdict(self) -> StatusView:
        """Read the final or last known status from verdict.json. Its `state` is empty if there is none."""
        return decode_status(add_reason_code(self.verdict_json()))

    def verdict_json(self) -> dict[str, Any]:
        """Return the contents of verdict.json as they are; {} if there are none."""
        return without_stamp(read_json(self.folder.verdict_file)) if self.folder else {}

    def crash_loop(self) -> str:
        """Which of the run's own processes keeps crashing and why, according to its supervisor; empty if none."""
        return read_supervisor(self.folder)["crash_loop"] if self.folder else ""

    def has_final_state(self) -> bool:
        return self.folder is not None and read_state(self.folder) in FINAL

    def status(self) -> StatusView:
        """Return the coordinator's status of the job, falling back to verdict.json with `live` false."""
        return decode_status(add_reason_code(self.status_json()))

    def status_json(self) -> dict[str, Any]:
        """Return the status as it was written, for `--json` and the Python client."""
        if self.coordinator or slurm_record.read(self.folder) is None:
            return self._status_without_slurm()
        return self._status_in_slurm_job()

    def _status_in_slurm_job(self) -> dict[str, Any]:
        """Return the status of a run that a Slurm batch job may yet continue, even if it has no coordinator now.

        Slurm's answer, the run's `standing`, overrides the stored status. For example:

            verdict.json   Slurm job                       result
            PREEMPTED      back in the queue               PENDING and `live`
            RUNNING        running, but cannot be reached  PENDING and `live`, but displayed as UNKNOWN
            none           cancelled in the queue          STOPPED
        """
        try:
            status = self._status_without_slurm()
        except NotAllowedError:  # the old address now belongs to another job's coordinator, which rejects our token
            status = self._stored_status()
        # A coordinator's answer stands, except in the two states after which Slurm may requeue the job.
        if status["live"] and status["state"] not in {JobState.PREEMPTED, JobState.FAILED}:
            return status

        standing = slurm_queue.look_up(self.folder)
        if standing is None:
            return status
        stored = self._stored_status()  # the run may have moved on while Slurm was asked
        status = standing.apply(stored)
        if not standing.may_continue_run and status["state"] != stored["state"]:
            # The end of the Slurm job has ended the run, as after `scancel`.
            status["hint"] = self.resume_hint()
        elif standing.phase is Phase.ACTIVE:
            # The Slurm job is running, so say why its coordinator may not answer.
            status["hint"] = self.crash_loop() or self._hint_if_on_other_machine()
        return status

    def _status_without_slurm(self) -> dict[str, Any]:
        """Return the status without asking Slurm: the final verdict, the coordinator's answer, or the last known."""
        verdict = self.verdict_json()
        if verdict.get("state") in FINAL:
            return {**verdict, "live": False}
        try:
            with self.client() as client:
                return {**client.status(self.job), "live": True}
        except UnreachableError:
            if self.coordinator and not verdict:
                raise  # only the standalone coordinator knows this job, so there is no status to fall back on
        return self._stored_status()

    def _stored_status(self) -> dict[str, Any]:
        verdict = self.verdict_json()
        if verdict.get("state") in FINAL:
            return {**verdict, "live": False}
        pending = {"job": self.job, "name": self.name, "state": "PENDING", "attempts": [], "incidents": []}
        return {**(verdict or pending), **self._explain_silence(verdict), "live": False}

    def _explain_silence(self, verdict: dict[str, Any]) -> dict[str, str | None]:
        """Return the fields that say why no coordinator answers for an unfinished job.

        `state` stays the last known one, which would pass for the present. `condition` is shown in its place.
        """
        # A coordinator may still be alive if it is standalone, the run's files are missing, or its supervisor runs.
        folder = self.folder
        is_embedded = (
            folder is not None and reads.exists(folder.spec_json) and not reads.exists(folder.environment_file)
        )
        if self.coordinator or folder is None or not is_embedded or is_supervised(folder):
            changes = {"condition": "UNKNOWN" if verdict else "PENDING"}
            why = "no coordinator can be reached from here"
            if elsewhere := self._hint_if_on_other_machine():
                why += f" ({elsewhere})"
        else:
            changes = {"condition": INTERRUPTED, "hint": self.resume_hint()}
            why = "interrupted: no coordinator is alive"

        last_reason = upgrade_reason(str(verdict.get("reason") or verdict.get("state")))
        last_known = f"{why}; last known: {last_reason}" if verdict else ""
        reason = "; ".join(filter(None, [self.crash_loop(), last_known]))
        return changes | {"reason": reason or "no status reported yet", "reason_code": None}


def as_shown(status: StatusView) -> StatusView:
    """Return a status for display. An interrupted job has no processes left, whatever its last status lists."""
    shown = show_no_contact(status)
    shown["state"] = status["condition"] or shown["state"]
    if status["condition"] == INTERRUPTED:
        shown["nodes"] = []
        shown["attempts"] = [
            {**attempt, "outcome": attempt["outcome"] or "interrupted"} for attempt in status["attempts"]
        ]
        shown["reason"] = status["reason"].removeprefix("interrupted: ")
    return shown


# --- reaching a run's processes


def connect(address: str, *, timeout_s: float = 5.0) -> "Client":
    """Create a client for a standalone coordinator, with the token from the environment."""
    from zrun.client.http import Client

    return Client(address, token_from_env(), timeout_s=timeout_s)


def read_address(folder: RunFolder) -> str | None:
    return read_coordinator(folder)["address"] or None


def read_token(folder: RunFolder) -> str:
    return read_or_empty(folder.token).strip()


def token_from_env() -> str:
    """Return the token for a standalone coordinator from ZRUN_TOKEN or ZRUN_TOKEN_FILE."""
    if token := env.get(env.TOKEN):
        return token.strip()
    if not (path := env.get(env.TOKEN_FILE)):
        return ""
    try:
        return Path(path).read_text().strip()
    except OSError as error:
        raise UsageError(f"{env.TOKEN_FILE}={path} cannot be read: {error.strerror}") from error


def is_supervised(folder: RunFolder) -> bool:
    """Whether a supervisor is running, as shown by the lock that it holds for its lifetime."""
    try:
        handle = os.open(folder.supervisor_lock, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        locks.lock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB, folder.root)
    except locks.NoLocksError:
        return False  # no supervisor starts on such a file system
    except BlockingIOError:
        return True
    finally:
        os.close(handle)
    return False


def running_launch(folder: RunFolder) -> RunFolder | None:
    """Return the newest launch that is running below a job's command."""
    launches = (RunFolder(folder.root.parent / job) for job in reversed(read_launches(folder)))
    return next(filter(is_supervised, launches), None)


def coordinator_responds(folder: RunFolder) -> bool:
    """Whether the run's embedded coordinator responds. It can outlive the supervisor."""
    address = read_address(folder)
    if address is None:
        return False
    from zrun.client.http import Client

    try:
        with Client(address, read_token(folder), timeout_s=2.0) as client:
            client.status(folder.job)
    except ZrunError:
        return False
    return True


# --- finding a job


class _ListedRun(NamedTuple):
    job: str
    name: str
    run_dir: str
    coordinator: str


def find(job: str | None, coordinator: str | None = None) -> Target:
    """Find a job by id, unique id prefix, name, Slurm job (its newest run) or path. None selects the newest job.

    Raises NotFoundError if nothing matches, and UsageError if the prefix is ambiguous.
    """
    address = coordinator or env.get(env.COORDINATOR)
    if job and unlisted_runs.is_path(job):
        entry = unlisted_runs.find_by_path(job)
        return locate(entry.job, entry.name, entry.dir, address or entry.coordinator)
    if address:
        with connect(address) as client:
            runs = [
                _ListedRun(str(listed["job"]), str(listed["name"]), str(listed.get("run_dir") or ""), address)
                for listed in islice(client.iter_jobs(matching=job), 1 if job is None else None)
            ]
        return _choose(job, runs)

    entries, unlisted = unlisted_runs.list_runs()
    if (launch := _find_last_launch(job, entries)) is not None:
        raise EndedCommandError(launch)
    # A run in ./runs is taken by its id, or if no registered run fits.
    if all(entry.job != job for entry in unlisted):
        with suppress(NotFoundError):
            return _choose_entry(job, entries)
    target = _choose_entry(job, unlisted)
    return replace(target, is_guessed=target.job != job)


def _choose_entry(job: str | None, entries: list[registry.RunEntry]) -> Target:
    runs = [_ListedRun(entry.job, entry.name, entry.dir, entry.coordinator) for entry in entries]
    return _choose(find_by_slurm_job(job, entries) or job, runs)


def _choose(job: str | None, runs: list[_ListedRun]) -> Target:
    """Choose among runs that are sorted newest first."""
    chosen_id = choose(job, [(run.job, run.name) for run in runs])
    chosen = next(run for run in runs if run.job == chosen_id)
    return locate(chosen.job, chosen.name, chosen.run_dir, chosen.coordinator)


def _find_last_launch(job: str | None, entries: list[registry.RunEntry]) -> registry.RunEntry | None:
    """Return the last launch of the command `job`, if that has ended and left no run of its own."""
    launch = next((entry for entry in entries if entry.host and entry.host == job), None)
    if launch is None:
        return None
    # A launch's `host` is the id of its command, whose run directory lies beside the launch's.
    command_folder = launch.folder.with_name(launch.host)
    return None if reads.exists(command_folder) else launch


def find_run(job: str | None, coordinator: str | None = None) -> Target:
    """Like `find`, but a command that has left no run of its own stands for its last launch."""
    try:
        return find(job, coordinator)
    except EndedCommandError as error:
        return find(error.launch_job_id)


def find_training(job: str | None, coordinator: str | None = None) -> Target:
    """Like `find_run`, but a command's job also stands for its launch while that is running."""
    target = find_run(job, coordinator)
    launch = running_launch(target.folder) if target.folder is not None else None
    if launch is None:
        return target
    return Target(launch.job, read_spec(launch)["name"], launch, is_guessed=target.is_guessed)


def locate(job: str, name: str, run_dir: str, coordinator: str) -> Target:
    """Return the target of a run, with its directory if that is on this machine. Raises OSError."""
    try:
        has_folder = bool(run_dir) and reads.is_folder(Path(run_dir))
    except PermissionError:
        if not coordinator:
            raise
        has_folder = False  # as for a colleague's job, about which the coordinator can still be asked
    return Target(job, name, RunFolder(Path(run_dir)) if has_folder else None, coordinator)
