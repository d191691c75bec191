"""Validates and journals job submissions and commands. Callers get a reply only after the commit.

The job machine decides what a command leads to.
"""

import asyncio
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.forgetting import FORGET
from zrun.coordinator.jobs.record import JobRecord
from zrun.core.env import is_text
from zrun.core.errors import UsageError
from zrun.core.host.atomic_files import write_json
from zrun.core.host.private_files import make_unversioned_folder
from zrun.core.ids import JOB_ID
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings.credentials import PREFIX, refer
from zrun.core.strings.secret_references import hide_variables
from zrun.decisions.events import Command, Submitted
from zrun.migrations.spec import upgrade_posted_spec
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.spec.secret_values import hide_credentials, hide_secrets, select_secrets

_ENV_NAME: Final = re.compile(r"[^=\0]+")


class ConflictError(UsageError):
    """A valid request that conflicts with the job's current state."""


class Commands:
    """Carries out the API's requests that change jobs: `submit` adds a job, and `execute` passes it a command.

    An `embedded` coordinator was started by a launch for one job. It refuses submissions, and does not resume its job.
    """

    def __init__(self, cluster: Cluster, *, embedded: bool) -> None:
        self.cluster = cluster
        self.is_embedded = embedded

    async def execute(
        self,
        job: JobRecord,
        what: str,
        who: str,
        *,
        within_s: float | None = None,
        options: dict[str, Any] | None = None,
        secrets: Mapping[str, str] | None = None,
    ) -> int:
        """Journal the command `what`, such as "stop", and return its event number. Raises ConflictError or UsageError.

        Most commands need an unfinished job. "forget" and "resume" need a finished one. The latter may bring `secrets`
        and a changed job file in `options["spec"]`.

        "resume" has a second use. A restarted coordinator has lost the secrets, which are never stored. If the request
        supplies some that an unfinished job lacks, they are kept for its next attempt, and nothing is journaled.
        """
        if what == FORGET:
            return await self._forget(job, who)
        if what == "resume" and not job.state.has_ended and set(secrets or ()) & set(job.missing_secrets):
            return await self._supply_secrets(job, secrets or {})
        if job.state.has_ended and (what != "resume" or self.is_embedded):
            raise ConflictError(f"{job.id} is {job.state.state}: {job.state.reason}", f"zrun resume {job.id}")
        if not job.state.has_ended and what == "resume":
            raise ConflictError(f"{job.id} is {job.state.state}", f"use `zrun restart {job.id}` to start a new attempt")

        _check_encodable(options or {})
        if "moved" in (options or {}):
            raise UsageError("a request cannot move a run", "launch the job in its new place")
        spec = _parse_spec(options["spec"]) if options and "spec" in options else job.spec
        credentials: dict[str, str] = {}
        if what == "resume":
            new_secrets = _validate_secrets(secrets or {}, spec)
            _require_secrets(spec, {**job.environment.secrets, **new_secrets})
            job.take_secrets(new_secrets)
            credentials = _select_credentials(new_secrets)
        if options and "spec" in options:
            # The options are journaled, so the spec gets all its fields, and references in place of its secrets.
            spec = hide_secrets(spec, job.environment.secrets)
            hidden, values = hide_credentials(spec)
            if not values.keys() <= hide_credentials(job.spec)[1].keys():  # a job of 0.11.0 stays as it is
                spec = hidden
                credentials |= values
            options = options | {"spec": spec_to_dict(spec)}

        event_number = send_command(self.cluster, job, Command(what, who, within_s, options or {}, credentials))
        await self.cluster.until_committed(event_number)
        return event_number

    async def _forget(self, job: JobRecord, who: str) -> int:
        if self.is_embedded:
            raise ConflictError("this coordinator serves one job", f"zrun rm {job.id}")
        if not job.state.has_ended:
            raise ConflictError(f"{job.id} is {job.state.state}", f"zrun stop {job.id}")
        event_number = self.cluster.emit(job.id, Command(FORGET, who))
        await self.cluster.until_committed(event_number)
        return event_number

    async def _supply_secrets(self, job: JobRecord, secrets: Mapping[str, str]) -> int:
        """Forward secrets that were lost in a coordinator restart to a live job's agents.

        This makes no event, so it returns the number of the last committed one.
        """
        job.take_secrets(_validate_secrets(secrets, job.spec))
        for node, link in list(self.cluster.agent_links.items()):
            # The next order is then preceded by the job's configuration again, which carries the secrets.
            link.configured_jobs.discard(job.id)
            self.cluster.send_order(node)
        return self.cluster.pipeline.committed_n

    async def submit(
        self, fields: dict[str, Any], run_dir: str, env: dict[str, str], secrets: dict[str, str], *, fresh: bool
    ) -> JobRecord:
        """Validate and journal a job. Raises UsageError if it is rejected, in which case nothing is journaled."""
        if self.is_embedded:
            raise ConflictError("this coordinator serves one job", "start one with `zrun coordinator --dir DIR`")
        if self.cluster.pipeline.journal_error:
            raise ConflictError(
                f"the coordinator cannot journal new jobs: {self.cluster.pipeline.journal_error}",
                "free disk space in the journal's directory",
            )

        _check_encodable([fields, run_dir])
        spec = hide_secrets(_parse_spec(fields), secrets)
        _check_variables(env)
        _check_variables(secrets)
        _require_secrets(spec, secrets)

        folder = _checked_folder(run_dir)
        job_id = str(folder.job)
        if job_id in self.cluster.jobs or job_id in self.cluster.evicted.by_id:
            raise ConflictError(f"{job_id} was already submitted", f"zrun status {job_id}")

        spec, credentials = hide_credentials(spec)
        credentials |= _select_credentials(secrets)
        variables = _hide_in_environment(hide_variables(env, select_secrets(spec, secrets)), credentials)

        await asyncio.to_thread(_write_folder, folder, spec)
        # The environment must be registered before the event, which creates the job's record from it.
        self.cluster.environments.register(job_id, variables, secrets)
        await asyncio.to_thread(self.cluster.environments.save_env, job_id, folder.root)
        submitted = Submitted(job_id, spec_to_dict(spec), str(folder.root), fresh, credentials=credentials)
        event_number = submit_job(self.cluster, submitted)
        await self.cluster.until_committed(event_number)
        return self.cluster.jobs[job_id]


def submit_job(cluster: Cluster, submitted: Submitted) -> int:
    """Journal a submission, run the scheduler and return the event number."""
    # The event records whether the job shares its nodes with others.
    event = msgspec.structs.replace(submitted, shared=cluster.scheduler.is_multi_job, counts_unsaved_steps=True)
    event_number = cluster.emit(submitted.job, event)
    cluster.schedule()
    return event_number


def send_command(cluster: Cluster, job: JobRecord, event: Command) -> int:
    """Journal a command and return its event number. A resumed job is allocated nodes like a new one."""
    resuming = event.what == "resume" and job.state.has_ended
    if resuming:
        cluster.revoke_all_nodes(job)
    event_number = cluster.emit(job.id, event)
    if resuming:
        cluster.schedule()
    return event_number


def _select_credentials(secrets: Mapping[str, str]) -> dict[str, str]:
    """Return the values that belong in the journal. That holds only valid UTF-8."""
    return {name: value for name, value in secrets.items() if name.startswith(PREFIX) and is_text(value)}


def _hide_in_environment(variables: Mapping[str, str], credentials: dict[str, str]) -> dict[str, str]:
    """Return references in place of all values, since any may be a credential. They are added to `credentials`."""
    return {name: refer(name, value, credentials) if is_text(value) else value for name, value in variables.items()}


def _check_encodable(value: Any) -> None:
    """Reject JSON values that the journal's msgpack cannot encode."""
    try:
        msgspec.msgpack.encode(value)
    except (UnicodeEncodeError, OverflowError) as error:
        raise UsageError(f"the request cannot be stored in the journal: {error}") from error


def _parse_spec(value: Any) -> JobSpec:
    try:
        return spec_from_dict(upgrade_posted_spec(msgspec.convert(value, dict)))
    except (msgspec.ValidationError, TypeError, ValueError) as error:
        raise UsageError(f"invalid job spec: {error}", "submit it with `zrun launch FILE`") from error


def _check_variables(variables: Mapping[str, str]) -> None:
    for name, value in variables.items():
        if not _ENV_NAME.fullmatch(name) or "\0" in value:
            raise UsageError(f"invalid environment variable {name!r}")


def _validate_secrets(secrets: Mapping[str, str], spec: JobSpec) -> dict[str, str]:
    """Accept only declared secrets; any other name would become a hidden environment variable."""
    _check_variables(secrets)
    unknown = [name for name in secrets if name not in spec.secret_names]
    if unknown:
        raise UsageError(
            f"unknown secret for this job: {', '.join(unknown)}",
            "use a name listed under secrets: or notify: in job.yaml",
        )
    return dict(secrets)


def _require_secrets(spec: JobSpec, secrets: Mapping[str, str]) -> None:
    missing = [name for name in spec.secret_names if name not in secrets]
    if missing:
        raise UsageError(
            f"missing value for secret {', '.join(missing)}",
            "set it in the environment of `zrun launch` or `zrun resume`; over HTTP, pass it in `secrets`",
        )


def _checked_folder(run_dir: str) -> RunFolder:
    if "\0" in run_dir or not run_dir.startswith("/"):
        raise UsageError("run_dir must be an absolute path")
    root = Path(run_dir)
    if ".." in root.parts:
        raise UsageError("run_dir must not contain ..")
    if not JOB_ID.fullmatch(root.name):
        raise UsageError(f"the run directory must be named like a job id, not {root.name!r}", "for example gpt2-7f3a91")
    return RunFolder(root)


def _write_folder(folder: RunFolder, spec: JobSpec) -> None:
    try:
        make_unversioned_folder(folder.root)
        if not reads.exists(folder.spec_json):
            write_json(folder.spec_json, spec_to_dict(spec))
    except OSError as error:
        hint = "set --run-dir to a directory that the coordinator can access"
        if isinstance(error, PermissionError):  # run directories are private to their owner
            hint = f"run the coordinator, agents and `zrun launch` as one user; the coordinator has uid {os.geteuid()}"
        raise UsageError(f"the run directory {folder.root} cannot be written: {error.strerror}", hint) from error
