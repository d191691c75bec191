"""Submits a job file's run to a standing coordinator, or resumes it there.

A *standing* coordinator is one that `zrun coordinator` runs for many jobs. `submit_run` asks it for the runs of the
job's name, lets `choose_run` decide among them, and then submits a new run, resumes an old one, or only follows it.
"""

import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zrun.client import credential_store, registry
from zrun.client.lookup import Target, connect
from zrun.core import env
from zrun.core.errors import ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.stdio import say
from zrun.core.storage import reads
from zrun.formats import other_runs
from zrun.launch import runs
from zrun.launch.choice.decision import choose_run
from zrun.launch.job_file import JobFile, JobFileRun
from zrun.launch.repeats import changed_inputs
from zrun.launch.start import credentials
from zrun.launch.start.checkpoint_dir import check_checkpoints
from zrun.launch.start.plan_check import check_plan
from zrun.migrations.spec import read_stored_spec
from zrun.spec.job import JobSpec, keep_data_limit, keep_milestones, keep_seeding, spec_to_dict
from zrun.spec.write import to_yaml

if TYPE_CHECKING:
    from zrun.client.http import Client


@dataclass(frozen=True)
class ClusterRun(JobFileRun):
    """A run that a standing coordinator lists. Its directory may be on another machine."""

    status: dict[str, Any]

    @property
    def job(self) -> str:
        return str(self.status["job"])

    @property
    def state(self) -> str:
        return str(self.status["state"])

    @property
    def is_live(self) -> bool:
        return self.state not in FINAL


def submit_run(job_file: JobFile, address: str, *, attach: bool, once: str) -> tuple[Target, bool]:
    """Return the run to follow, and whether it has had attempts before. Raises ZrunError.

    With `attach`, a live run is followed. With a key in `once`, a run that has finished under that key is not repeated.
    """
    spec = job_file.spec
    with connect(address, timeout_s=30.0) as client:
        namesakes = [status for status in client.jobs(name=spec.name) if status["name"] == spec.name]
        earlier_runs = [ClusterRun(RunFolder(Path(str(status["run_dir"]))), job_file, status) for status in namesakes]
        # Leave out the runs that were dropped because they turned out to repeat another run's training.
        earlier_runs = [run for run in earlier_runs if not other_runs.read_match(run.folder)]
        request = replace(job_file.request(), place=address, slurm=None, on_cluster=True, attach=attach, once_key=once)
        choice = choose_run(request, earlier_runs)
        if not (attach or once):  # with these, a scheduler repeats the launch, and so the ranks decide
            is_asked = job_file.resume is not None
            choice = changed_inputs.check(choice, spec, time.time(), is_asked=is_asked, is_by_slurm=False)
        if choice.message:
            say(f"zrun: {choice.message}")
        if choice.warning:
            say(f"zrun: warning: {choice.warning}")

        # A choice without a folder asks for a new run.
        if choice.folder is None:
            folder = _create_run(job_file)
            job = _submit(client, credentials.withhold(folder, spec), folder, fresh=job_file.fresh)
            job_file.record(folder, is_new=True)
            say(f"zrun: {job}: submitted to {address}")
        else:
            folder = choice.folder
            job = next(run.job for run in earlier_runs if run.folder == folder)
            if not choice.needs_no_start:  # a run that `attach` or `once` has matched is only followed
                _resume(client, job_file, job, folder)
        _print_join_hint(client, spec.nodes_min, address)

    runs.write_once_key(folder, once)
    # The registry lets later commands, such as `zrun status`, find the run and its coordinator.
    registry.register(job, spec.name, folder.root, coordinator=address)
    local_folder = folder if reads.is_folder(folder.root) else None
    return Target(job, spec.name, local_folder, address), choice.folder is not None


def _create_run(job_file: JobFile) -> RunFolder:
    spec = job_file.spec
    # None says that no run is continued, so any checkpoints in `checkpoint.dir` are those of another run.
    check_checkpoints(spec.checkpoint, spec.name, None, fresh=job_file.fresh)
    folder = runs.make_folder(job_file.runs_dir, spec.name)
    check_plan(spec, folder, here=False)  # prints the warnings of `zrun plan`, without assuming this machine's memory
    return folder


def _resume(client: "Client", job_file: JobFile, job: str, folder: RunFolder) -> None:
    """Have the coordinator resume the run with the job file's current settings."""
    # A run that began with a seed stays seeded, or its random splits would change.
    stored_spec = read_stored_spec(folder)
    spec = keep_milestones(keep_seeding(job_file.spec, stored_spec), stored_spec)
    spec = credentials.withhold(folder, keep_data_limit(spec, stored_spec))
    check_checkpoints(spec.checkpoint, spec.name, job, fresh=job_file.fresh)
    secrets = env.select(spec.secret_names)
    options = {"spec": spec_to_dict(spec), "unasked": job_file.resume is None}
    client.send_command(job, "resume", {"options": options, "secrets": secrets})

    if reads.is_folder(folder.root):  # otherwise this machine does not share the run directory
        with suppress(ZrunError):  # the job is already running, so follow it anyway
            runs.write_job(folder, spec_to_dict(spec), to_yaml(spec))
        job_file.record(folder, is_new=False)


def _print_join_hint(client: "Client", required: int, address: str) -> None:
    """Explain how to add nodes if there are too few for the job to leave PENDING."""
    try:
        ready = sum(node["state"] == "ok" for node in client.call("GET", "/api/nodes")["nodes"])
    except ZrunError:
        return  # the job was submitted, and its status shows what it is waiting for
    if ready < required:
        say(
            f"zrun: nodes: {required} required, {ready} ready; add a node with `zrun agent --join {address} "
            f"--token-file FILE`, where FILE contains the output of `zrun token --join --coordinator {address}`"
        )


def _submit(client: "Client", spec: JobSpec, folder: RunFolder, *, fresh: bool) -> str:
    """Send the spec, environment and secrets to the coordinator. Removes the run directory on failure."""
    environment = env.for_another_cluster(env.snapshot())  # without the variables of our own Slurm allocation
    secrets = env.select(spec.secret_names)
    environment = {name: value for name, value in environment.items() if name not in secrets}
    body = {
        "spec": spec_to_dict(spec),
        "run_dir": str(folder.root),
        "env": environment,
        "secrets": secrets,
        "fresh": fresh,
    }

    try:
        runs.write_job(folder, spec_to_dict(spec), to_yaml(spec))
        return str(client.submit(body)["job"])
    except BaseException:
        for path in (folder.spec_json, folder.job_yaml, folder.token, folder.plan, folder.gitignore):
            path.unlink(missing_ok=True)
        folder.root.rmdir()
        credential_store.forget(folder.job)
        raise
