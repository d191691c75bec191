"""Asks Slurm about the job of a run, and stops a run that no coordinator answers for.

`look_up` combines two sources into a `Standing`, which says whether the Slurm job may still continue the run. One is
the run's *record* (slurm.json), which names the Slurm job. The other is the job's *facts*: the fields that `scontrol
show job` prints, such as `{"JobState": "PENDING", "Restarts": "1"}`. Empty facts mean that Slurm has not answered.
Slurm purges a job soon after its end, which shows as the state FORGOTTEN.
"""

import os
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from zrun.client import registry, slurm_commands, slurm_record
from zrun.client.slurm_commands import ENDED, FORGOTTEN
from zrun.client.slurm_record import SlurmRecord
from zrun.client.slurm_standing import Phase, Standing
from zrun.client.stored import read_state, read_verdict
from zrun.core import env
from zrun.core.auth.exposed_token import remove_token
from zrun.core.errors import UnreachableError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage import reads
from zrun.decisions.views.decoding import last_incident
from zrun.formats import other_runs

QUERY_S: Final = (2.0, 60.0)
"""The shortest and longest interval between queries for one job, each of which loads slurmctld."""
ANSWER_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class _Answer:
    facts: dict[str, str]
    unchanged_since: float
    valid_until: float


class Queue:
    """Keeps Slurm's answers, so that callers may poll. An answer is kept longer while the job's state stays the same.

    After a cluster has failed to answer, it is not asked again for a moment. Otherwise a listing of many jobs would
    wait for the timeout once per job.
    """

    def __init__(self) -> None:
        self._answers: dict[tuple[object, ...], _Answer] = {}
        self._silent_until: dict[str, float] = {}
        self._local_cluster = ""

    def local_cluster(self) -> str:
        """Return the name of the cluster that this machine's commands reach, or "" without an answer."""
        self._local_cluster = self._local_cluster or slurm_commands.cluster_name(ANSWER_S)
        return self._local_cluster

    def remote_cluster(self, record: SlurmRecord) -> str:
        """Return the name to pass as `--clusters` for this job, or "" if the job is on the local cluster."""
        return "" if record["cluster"] == self.local_cluster() else record["cluster"]

    def forget(self) -> None:
        self._answers.clear()

    def describe(self, record: SlurmRecord, run_state: str) -> dict[str, str]:
        """Return the job's facts. `run_state` only serves as part of the cache's key, so that a change asks anew."""
        key = (record["cluster"], record["job"], record["origin"], record["restarts"], run_state)
        last = self._answers.get(key)
        if last is not None and time.monotonic() < last.valid_until:
            return last.facts

        facts = self._ask(record)
        now = time.monotonic()
        since = now
        if last is not None and last.facts.get("JobState") == facts.get("JobState"):
            since = last.unchanged_since
        # Keep the answer for a tenth of the time that the state has lasted: 30 s after five minutes in the queue.
        interval_s = min(max(QUERY_S[0], (now - since) / 10), QUERY_S[1])
        self._answers[key] = _Answer(facts, since, now + interval_s)
        return facts

    def _ask(self, record: SlurmRecord) -> dict[str, str]:
        if time.monotonic() < self._silent_until.get(record["cluster"], 0.0):
            return {}

        facts = {}
        if self.local_cluster():  # if Slurm cannot even tell its name, a second query would only wait again
            facts = slurm_commands.describe(record["job"], self.remote_cluster(record), ANSWER_S)
        if not facts:
            self._silent_until[record["cluster"]] = time.monotonic() + QUERY_S[0]
        elif record["origin"] not in {"", slurm_commands.origin_of(facts)}:
            # The origin is the session that submitted the job. It differs, so Slurm has reused the id for another job.
            return {"JobState": FORGOTTEN}
        return facts


QUEUE: Final = Queue()


def look_up(folder: RunFolder | None) -> Standing | None:
    """Return where a run stands with its Slurm job, or None if it has none."""
    record = slurm_record.read(folder)
    if folder is None or record is None:
        return None

    # On a resume, the coordinator first updates the run's state, and then removes the request's file. Reading them in
    # the opposite order ensures that an outdated state is never seen without the request.
    is_resuming = os.path.exists(folder.resume_request)  # noqa: PTH110 - Path.exists raises for an unreadable run
    is_stopped = slurm_record.is_stop_requested(folder)
    standing = Standing(record, read_state(folder), is_stopped=is_stopped, is_resuming=is_resuming)
    if not _must_ask_slurm(folder, standing):
        return standing

    facts = _describe(folder, standing)
    if slurm_record.read(folder) != record or read_state(folder) != standing.run_state:
        return look_up(folder)  # the run has moved on during the query
    return replace(standing, scontrol_fields=facts, outlives_failure=_outlives_failure(folder, standing))


def state_of(folder: RunFolder) -> str:
    """Return the run's state, which is PENDING for as long as its Slurm job holds it."""
    standing = look_up(folder)
    return standing.state if standing else read_state(folder)


def is_inside(record: SlurmRecord) -> bool:
    """Whether this process is a part of that Slurm job."""
    return record["job"] == slurm_commands.enclosing_job() and record["cluster"] in {"", env.get("SLURM_CLUSTER_NAME")}


def find_successor(folder: RunFolder) -> RunFolder | None:
    """Return the unfinished run that the Slurm job continues in place of this one (launch/job_file.py).

    That happens when a new run turns out to be the same training as an earlier, unfinished one. Normally there is no
    successor, and this returns None.
    """
    job = other_runs.read_match(folder)
    if not job:
        return None

    successor = RunFolder(folder.root.parent / job)
    own_record = slurm_record.read(folder)
    successor_record = slurm_record.read(successor)
    return successor if own_record and successor_record and own_record["job"] == successor_record["job"] else None


def find_whole_job(folder: RunFolder) -> RunFolder:
    """Return the run of the command that has made this launch in a Slurm job, or else the run itself.

    In `zrun bash train.sh`, the command is one run, and each torchrun in the script is another.
    """
    if slurm_record.read(folder) is None:
        return folder
    # An entry's `host` is not a machine, but the id of the command's job.
    command_job = next((entry.host for entry in registry.list_runs() if entry.job == folder.job), "")
    command = RunFolder(folder.root.parent / command_job)
    return command if command_job and slurm_record.read(command) else folder


def _must_ask_slurm(folder: RunFolder, standing: Standing) -> bool:
    """Whether the Slurm job could still change what becomes of the run, so that Slurm has to be asked."""
    if is_inside(standing.record):  # the batch script decides by the run's own state
        return False
    if not standing.has_begun:
        return True  # only Slurm knows whether the job still waits, or was cancelled
    if standing.run_state == JobState.SUCCEEDED or (standing.is_stopped and standing.run_state in FINAL):
        return False  # no requeue continues such a run
    # Any other run may be requeued. Ask if this machine can, unless the job has gone on with another run.
    return slurm_commands.is_installed() and find_successor(folder) is None


def _outlives_failure(folder: RunFolder, standing: Standing) -> bool:
    """Whether the batch script goes on after this run's failure: with another run, or without a faulty node."""
    if standing.run_state != JobState.FAILED:
        return False
    return bool(other_runs.read_match(folder)) or last_incident(read_verdict(folder))["class"] == "hardware"


def _describe(folder: RunFolder, standing: Standing) -> dict[str, str]:
    """Return the job's fields. Its final state is stored in the run directory, because Slurm will forget it."""
    stored_end = slurm_record.read_end(folder, standing.job)
    facts = {} if stored_end["is_forgotten"] else QUEUE.describe(standing.record, standing.run_state)
    state = facts.get("JobState", "")

    end = stored_end.copy()
    if state == FORGOTTEN:
        end["is_forgotten"] = True
        # Use the end that an earlier query has seen. Without one, a job that never ran counts as cancelled.
        end["state"] = stored_end["state"] or ("CANCELLED" if _has_never_started(standing) else FORGOTTEN)
    elif state:
        end["state"] = state if state in ENDED else ""  # `scontrol requeue` brings an ended job back
    if end != stored_end:
        slurm_record.write_end(folder, end)
    return {"JobState": end["state"]} if end["state"] else facts


def _has_never_started(standing: Standing) -> bool:
    """Return whether the job left the queue without running, as shown by its missing log.

    Slurm creates the log when it starts the batch script, if the log's folder exists.
    """
    log = Path(standing.record["log"])
    return not standing.has_begun and log.is_absolute() and reads.is_folder(log.parent) and not reads.exists(log)


# --- stopping a run


def stop(folder: RunFolder) -> None:
    """Keep the run's Slurm job from training any further. Raises UnreachableError, and then has changed nothing.

    A job in the queue is cancelled. A job that has an allocation is cancelled only if zrun has submitted it, and its
    run is yet to begin or has ended, so that no rank can be saving. In every case a stop request is left in the run
    directory, where a running or later launch finds it.
    """
    QUEUE.forget()
    standing = look_up(find_whole_job(folder))
    if standing is None:
        return
    if standing.phase is Phase.UNKNOWN:
        why = f"{folder.job} was not stopped, because Slurm does not answer for its job {standing.job}"
        raise UnreachableError(why, f"try again once `scontrol show job {standing.job}` works")

    # In these phases the job has an allocation, but no ranks. Only a job that zrun submitted has a `submission`.
    is_idle = standing.phase in {Phase.STARTING, Phase.ENDING} and standing.record["submission"] is not None
    if standing.phase is Phase.WAITING or is_idle:
        error = slurm_commands.cancel(standing.job, QUEUE.remote_cluster(standing.record))
        if error:
            raise UnreachableError(f"{folder.job} was not stopped: {error}", "try again")
        QUEUE.forget()
    if standing.phase is Phase.WAITING:  # it has no supervisor that would do this
        for run in {folder, find_whole_job(folder)}:
            remove_token(run)
    prevent_requeue(folder)


def prevent_requeue(folder: RunFolder) -> None:
    """Note the stop in the run, and in the command above it, which ends with it. Raises OSError."""
    for run in {folder, find_whole_job(folder)}:
        if record := slurm_record.read(run):
            slurm_record.request_stop(run, record["job"])
