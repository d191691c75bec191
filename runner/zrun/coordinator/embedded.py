"""Startup and shutdown of an embedded coordinator, which runs a single job.

At startup it reads the job from the run directory, journals Submitted if the journal is empty, and applies resume.json
once. At shutdown it writes the verdict, releases the agents and briefly waits for remaining clients.

The calls come in this order: `begin_embedded` before the journal's replay, `submit_embedded` after it, `forget_resume`
once those events are committed, and `close_when_over`.

resume.json is the launching command's request to the coordinator. Its keys are optional, and include:

    fresh        ignore existing checkpoints
    spec         the job's fields, if they have changed
    moved        the `old` and `new` path of the folder with which the run has moved
    step         the step to roll back to
    relaunched   the run had no final verdict, so it seems to have been interrupted
    fenced       the name of a system, such as a scheduler, that has killed all of the job's earlier processes
"""

import asyncio
import json
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import submit_job
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.lenient_json import read_json
from zrun.core.moves import Move
from zrun.core.release import without_stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState, exit_code_of
from zrun.core.storage import reads
from zrun.decisions.events import Command, Submitted
from zrun.decisions.job.state import Job
from zrun.migrations.spec import upgrade_spec
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.wire.order import Leave


def begin_embedded(cluster: Cluster, folder: RunFolder) -> None:
    """Register our environment, minus launcher variables and secrets, as the job's. Call before the replay."""
    cluster.environments.own_folder = folder
    spec, _ = read_spec(folder)
    variables = env.snapshot()
    # What one run of a drill has left running would disturb the next.
    cluster.environments.leaves_strays = env.DRILL not in variables
    dropped: list[str] = []
    # A job made from a command line inherits all but zrun's own variables. One from a job file also loses those
    # that an outer launcher has set, such as RANK.
    if spec.torchrun:
        inherited = env.without_zrun_variables(variables)
    else:
        inherited, dropped = env.without_launcher_variables(variables)

    secrets = {name: variables[name] for name in spec.secret_names if name in variables}
    missing = [name for name in spec.secret_names if name not in variables]
    if missing:
        cluster.log.warning("secrets missing", why=", ".join(missing), job=folder.job)
    if dropped:
        cluster.log.info("launcher variables removed from the job environment", why=", ".join(dropped))

    job_variables = {name: value for name, value in inherited.items() if name not in secrets}
    cluster.environments.register(folder.job, job_variables, secrets)


def submit_embedded(cluster: Cluster, folder: RunFolder, *, just_finished: bool = False) -> int:
    """Submit the job if it is new, and apply resume.json. Return the event number whose commit the caller must await.

    `just_finished` means that the job has ended while no coordinator ran, and that this one has only now found out.
    """
    # The events that record such an end are not committed yet, so they must be awaited too.
    event_number = cluster.pipeline.last_n if just_finished else cluster.pipeline.committed_n
    path = folder.resume_request
    if not cluster.jobs:
        _, spec_fields = read_spec(folder)
        is_fresh = bool(read_json(path).get("fresh"))
        event_number = submit_job(cluster, Submitted(folder.job, spec_fields, str(folder.root), is_fresh))

    if not reads.exists(path):
        return event_number
    job = next(iter(cluster.jobs.values()))
    options = without_stamp(read_json(path))
    move = options.pop("moved", None)
    if job.state.run_dir != str(folder.root):
        options["moved"] = _find_move(job.state, folder, move)
    changed = False
    if "spec" in options:
        spec, options["spec"] = read_spec(folder, options["spec"])
        changed = spec != job.spec
    for command in launch_commands(job.state, options, changed=changed, just_finished=just_finished):
        event_number = cluster.emit(job.id, command)
    return event_number


def _find_move(job: Job, folder: RunFolder, requested: dict[str, str] | None) -> dict[str, str]:
    """Return the launch's move if it leads here, or else one that takes only the run directory along."""
    if requested and Move(**requested).apply(job.run_dir) == str(folder.root):
        return requested
    return {"old": job.run_dir, "new": str(folder.root)}


def launch_commands(job: Job, request: dict[str, Any], *, changed: bool, just_finished: bool) -> Iterator[Command]:
    """Yield the commands for a launch's resume.json. `changed` means that the job's fields have been edited.

    The caller must apply each command to `job` before it takes the next, which may depend on the job's new state.
    """
    options = dict(request)
    relaunched = options.pop("relaunched", False)
    fenced_by = options.pop("fenced", None)
    if relaunched:
        yield Command("relaunched", who="launch", options={"unasked": True} if options.get("unasked") else {})
    if fenced_by:
        yield Command("fenced", who=fenced_by)

    # The journal is written before verdict.json, so a job that the launch took for interrupted may in fact have
    # succeeded. It is then not run again, unless the request's key "resume" says what to resume from.
    seemed_interrupted = relaunched or just_finished
    stays_finished = job.state is JobState.SUCCEEDED and seemed_interrupted and not options.get("resume")

    # A job that was only interrupted goes on by itself, without this command.
    is_rollback = "step" in options
    is_due = job.has_ended or "moved" in options
    if is_rollback or (is_due and not stays_finished) or changed:
        yield Command("resume", who="launch", options=options)


async def forget_resume(cluster: Cluster, folder: RunFolder) -> None:
    """Delete resume.json. Call after its request is committed.

    The file also tells readers that verdict.json is from before the resume, so the verdict is written first.
    """
    if not await asyncio.to_thread(reads.exists, folder.resume_request):
        return

    for job in cluster.jobs.values():
        job.run_files.write_verdict()
    await asyncio.to_thread(cluster.file_writer.drain, RELEASE_S)
    await asyncio.to_thread(folder.resume_request.unlink, missing_ok=True)


def read_spec(folder: RunFolder, override: Any = None) -> tuple[JobSpec, dict[str, Any]]:
    """Parse spec.json, or `override` if given, and also return its fields in today's form. Raises UsageError."""
    try:
        value = json.loads(folder.spec_json.read_text("utf-8")) if override is None else override
        spec = spec_from_dict(upgrade_spec(msgspec.convert(value, dict)))
        return spec, spec_to_dict(spec)
    except OSError as error:
        raise UsageError(
            f"{folder.spec_json} cannot be read: {error.strerror}", "`zrun launch FILE` writes it"
        ) from error
    except (ValueError, msgspec.ValidationError) as error:
        raise UsageError(
            f"{folder.spec_json} is not a valid job spec: {error}", "`zrun launch FILE` writes it"
        ) from error


# --- shutdown

RELEASE_S: Final = 5.0
"""The longest wait for files to be written, and for the agents to clean up and release the job."""
LEAVE_S: Final = 5.0
"""The longest wait for the agents to disconnect, once they have been told to leave."""
POLL_S: Final = 0.02
_TRAINING_POLL_S: Final = 0.1
"""The longer interval while the job runs, when each wake-up may take a core from a rank."""


async def close_when_over(cluster: Cluster, linger_s: float) -> str:
    """Wait for the job to finish, shut its agents down, wait `linger_s` for clients and return the job id."""
    over_at_start = not cluster.unfinished_jobs
    while not (cluster.jobs and all(job.state.has_ended for job in cluster.jobs.values())):  # noqa: ASYNC110
        await asyncio.sleep(_TRAINING_POLL_S)

    # Write the verdict, once the journal has all events.
    job = next(iter(cluster.jobs.values()))
    await cluster.until_committed(cluster.pipeline.last_n)
    cluster.write_queue.finish()
    job.run_files.write_verdict()
    await asyncio.to_thread(cluster.file_writer.drain, RELEASE_S)

    # If the job ended under an earlier coordinator, its agents may still wait to be released. Let them reconnect first.
    if over_at_start and (attempt := job.state.latest_attempt) is not None:
        await _wait_until(
            RELEASE_S, lambda: sum(link.report_count > 0 for link in cluster.agent_links.values()) >= len(attempt.nodes)
        )
    await _wait_until(RELEASE_S, lambda: cluster.order_book.is_job_released(job.id) or not cluster.agent_links)

    code = int(exit_code_of(job.state.state, timed_out=job.state.timed_out))
    for link in list(cluster.agent_links.values()):
        link.send(Leave(f"{job.id} is {job.state.state}", code))
    if not await _wait_until(LEAVE_S, lambda: not cluster.agent_links):
        cluster.log.warning(
            "agents did not exit",
            why=f"still connected {LEAVE_S:.0f} s after the shutdown request",
            nodes=sorted(cluster.agent_links),
        )

    await asyncio.sleep(linger_s)
    # A write may have failed on a full disk, and this is the last chance to repeat it.
    job.run_files.retry_failed_writes()
    job.run_files.write_verdict()
    return job.id


async def _wait_until(seconds: float, ready: Callable[[], bool]) -> bool:
    until = asyncio.get_running_loop().time() + seconds
    while not ready():
        if asyncio.get_running_loop().time() >= until:
            return False
        await asyncio.sleep(POLL_S)
    return True
