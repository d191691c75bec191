"""The coordinator's record of a job: its state machine, event summary, run files, environment and secrets.

The submitter supplies the environment and secret values. Declared secrets are never written to disk. A standing
coordinator keeps the job's other credentials in its journal, which lies outside the run and reaches its successor.

`EnvironmentStore`, the second class, holds those values for all jobs. It creates each `JobRecord` with them, and
removes the secrets from what the agents report.
"""

import json
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from zrun.coordinator.jobs.clock import MachineClock
from zrun.coordinator.jobs.run_files import RunFiles
from zrun.coordinator.jobs.saved_state import SavedState
from zrun.coordinator.jobs.series import Series
from zrun.coordinator.jobs.timing import TimingStore, WatchdogState
from zrun.coordinator.jobs.views import JobViews
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.nodes.event_summary import EventSummary
from zrun.coordinator.nodes.table import NodeTable
from zrun.core.host.atomic_files import write_bytes
from zrun.core.ids import JobId
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder
from zrun.core.strings.credentials import PREFIX, reveal
from zrun.core.strings.redact import MASK, Redactor, looks_secret
from zrun.core.strings.scrubber import scrub_words
from zrun.decisions.actions import Action, RecordEvent
from zrun.decisions.events import Command, Submitted
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.job.state import Job
from zrun.decisions.scheduling.capacity import Devices
from zrun.decisions.views.job_list import format_command, searchable_reason, secrets_of
from zrun.decisions.views.losses import bad_losses_view
from zrun.decisions.views.no_contact import show_no_contact
from zrun.decisions.views.schema import JobSummary
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.spec.secret_values import reveal_credentials, select_redacted
from zrun.wire.beats import Beat
from zrun.wire.order import JobConfig
from zrun.wire.profile import Profile
from zrun.wire.report import NodeReport
from zrun.wire.risks import ResumeRisk

_MAY_HOLD_SECRETS = ("failures", "save_failures", "metrics", "warnings", "left_behind", "swept", "appended")
"""The fields of a job's report whose text is redacted as a whole."""


@dataclass(slots=True)
class JobEnvironment:
    """The environment submitted with a job. `secrets` also has the values of its references to credentials."""

    env: dict[str, str] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict)


class JobRecord:
    """One job in the coordinator.

    `handle` passes each journaled event to `machine`, which decides, and to `event_summary`, which keeps the same fact
    from being journaled twice. A restarted coordinator rebuilds those two by replaying the journal. It starts from
    `saved_state`, a periodic copy of them, if there is one.

    `watchdog_state` and `chart_series` follow the agents' reports instead. `views` and `run_files` present all of it to
    the user.
    """

    def __init__(
        self,
        entry: Entry,
        submitted: Submitted,
        environment: JobEnvironment,
        file_writer: FileWriter,
        table: NodeTable,
        clock: MachineClock,
        log: FilteringBoundLogger,
        saved_state: SavedState | None = None,
    ) -> None:
        self.id = submitted.job
        self.log = log.bind(job=self.id)
        self.folder = RunFolder(Path(submitted.run_dir))
        self.environment = environment
        self._clock = clock
        self._submitted_spec = spec_from_dict(submitted.spec)
        self.redactor = Redactor()

        self.machine = JobMachine(JobId(self.id))
        if saved_state is not None:
            self.machine.job = saved_state.job
        self.submission_stamp = (entry.n, entry.at, entry.wall_timestamp)
        """The submission's number in the journal, its time on the state machines' clock, and its timestamp."""
        self.restored_event_number = 0
        """Event number of the saved state that this job was restored from."""
        self.events_since_save = 0
        """The number of events since the last `saved_state`."""
        self.found_at = -math.inf
        """When a request last looked the job up."""

        self._journaled_credentials = submitted.credentials
        self.take_secrets(submitted.credentials)
        self.guessed_secrets = secrets_of(submitted.spec) | secrets_of(spec_to_dict(self.spec_with_credentials))
        """What looks like a credential in the job's current and earlier commands.

        Unlike declared secrets, these values are stored on disk. They are only hidden from viewers.
        """
        self.event_summary = saved_state.told if saved_state else EventSummary()
        self.profiles: dict[str, Profile] = {}
        """The newest requests of `zrun profile`, by name."""
        self.allocated_nodes: dict[str, Devices] = {}
        """The nodes that the scheduler has allocated to the job, each with the job's GPUs there."""

        self.watchdog_state = WatchdogState(TimingStore(self.folder, file_writer, self._submitted_spec))
        self.chart_series = Series(self.folder, file_writer)
        self.last_event_number = entry.n
        self.max_duration_start = saved_state.clock_from if saved_state else math.inf
        """The Unix time from which max_duration counts: the start of the launch's first attempt.

        It is infinite until then, because waiting for nodes does not count.
        """

        self.views = JobViews(
            self.machine.job,
            parse_timestamp(entry.wall_timestamp),
            table,
            clock,
            self.watchdog_state,
            self.chart_series,
        )
        self.views.wall_timestamps = saved_state.walls if saved_state else {}
        self.run_files = RunFiles(self.folder, file_writer, self.redactor, self.views.incident, self.views.verdict)

    def summary(self) -> JobSummary:
        """Return the job's row in the job list."""
        job = self.state
        now = self._clock.now()
        durations = [(attempt.ended_at or job.ended_at or now) - attempt.ordered_at for attempt in job.attempts]
        return {
            **self.views.summary(),
            "command": self.command,
            "duration_s": round(sum(durations), 3) if durations else None,
            "loss": self.chart_series.loss,
            "bad_loss": bad_losses_view(job)[-1]["text"] if job.bad_losses else None,
        }

    def saved_state(self) -> SavedState:
        """Return a saved state equivalent to replaying the job's events."""
        spec = spec_to_dict(self._submitted_spec)
        submitted = Submitted(self.id, spec, str(self.folder.root), credentials=self._journaled_credentials)
        return SavedState(
            self.submission_stamp,
            submitted,
            self.machine.job,
            self.event_summary,
            self.views.wall_timestamps,
            self.max_duration_start,
        )

    @property
    def spec(self) -> JobSpec:
        """The current spec, which a resume may have changed."""
        return self.machine.job.spec or self._submitted_spec

    @property
    def command(self) -> str:
        return format_command(self.redactor.value(self.spec.run))

    @property
    def searchable_reason(self) -> str:
        """The state and the reason as the list shows them, which differ from the journal's if no node reports."""
        row = show_no_contact(self.summary())
        text = self.redactor.text(f"{row['state']} {row['reason']}")
        return searchable_reason(text, row.get("bad_loss"), self.guessed_secrets)

    @property
    def redacted_spec(self) -> JobSpec:
        """The current spec, without the credentials in its commands and variables."""
        spec = self.spec
        return replace(
            spec,
            run=list(scrub_words(tuple(spec.run))),
            setup=spec.setup and scrub_words((spec.setup,))[0],
            env={name: MASK if looks_secret(name) else scrub_words((value,))[0] for name, value in spec.env.items()},
            restart=replace(spec.restart, args=list(scrub_words(tuple(spec.restart.args)))),
        )

    @property
    def spec_with_credentials(self) -> JobSpec:
        """The current spec as it was given. Never store it."""
        return reveal_credentials(self.spec, self.environment.secrets)

    @property
    def missing_secrets(self) -> list[str]:
        """Secrets that have no value because the job was submitted to an earlier coordinator process."""
        return [name for name in self.spec.secret_names if name not in self.environment.secrets]

    def take_secrets(self, values: Mapping[str, str]) -> None:
        """Store secrets in memory. Their previous values remain redacted."""
        self.environment.secrets.update(values)
        self.redactor.add_secrets(select_redacted(spec_to_dict(self.spec), self.named_secrets).values())

    @property
    def named_secrets(self) -> dict[str, str]:
        """The secrets without the credentials that only the submitter's environment, or an earlier spec, refers to."""
        names = self.spec.credential_names
        secrets = self.environment.secrets
        return {name: value for name, value in secrets.items() if name in names or not name.startswith(PREFIX)}

    @property
    def variables(self) -> dict[str, str]:
        """The submitter's environment with its credentials. Never store it."""
        return {name: reveal(text, self.environment.secrets) for name, text in self.environment.env.items()}

    @property
    def state(self) -> Job:
        """The machine's state; read-only."""
        return self.machine.job

    def handle(self, entry: Entry) -> list[Action]:
        """Pass an event to the machine. An exception is logged and loses only this decision."""
        self.events_since_save += 1
        self.event_summary.note(entry.event, entry.at)
        self.last_event_number = entry.n

        # Each launch gets the full max_duration. After the resume of an ended job, it counts from the next attempt.
        if isinstance(entry.event, Command) and entry.event.what == "resume" and self.state.has_ended:
            self.max_duration_start = math.inf
        # A job that was only interrupted is "relaunched", and its attempt may still be running. So max_duration counts
        # from now. If no attempt has begun yet, `max` leaves the start infinite.
        if isinstance(entry.event, Command) and entry.event.what == "relaunched":
            self.max_duration_start = max(self.max_duration_start, parse_timestamp(entry.wall_timestamp))

        previous_attempt = self.state.attempt
        previous_incidents = len(self.state.incidents)
        previous_spec = self.spec
        try:
            actions = self.machine.handle(entry.event, entry.n, entry.at)
        except Exception as error:  # training and other jobs must continue
            self.log.exception("job state machine failed", why=str(error), because=entry.n)
            actions = [RecordEvent("own-failure", {"error": f"{type(error).__name__}: {error}"}, entry.n)]

        if isinstance(entry.event, Command):  # it may have changed the spec, and so which credentials are redacted
            self._journaled_credentials = self._journaled_credentials | entry.event.credentials
            self.take_secrets(entry.event.credentials)
        if self.spec is not previous_spec:
            self.guessed_secrets |= secrets_of(spec_to_dict(self.spec_with_credentials))
        if self.state.attempt != previous_attempt:
            # The launch's first attempt replaces the infinite start. For later attempts, `min` changes nothing.
            self.max_duration_start = min(self.max_duration_start, parse_timestamp(entry.wall_timestamp))
            self.event_summary.forget_before(self.state.attempt)
        if (self.state.attempt, len(self.state.incidents)) != (previous_attempt, previous_incidents):
            # The machine knows no dates, so keep the timestamp of the new attempt or incident for display.
            self.views.wall_timestamps[entry.at] = entry.wall_timestamp
        return actions


class EnvironmentStore:
    """Holds each job's environment and secrets, and redacts the secrets from incoming reports."""

    def __init__(self, log: FilteringBoundLogger) -> None:
        self._log = log
        self._environments: dict[str, JobEnvironment] = {}
        self._jobs: dict[str, JobRecord] = {}
        self.own_folder: RunFolder | None = None
        """An embedded coordinator's run directory. It may have moved since the job was submitted."""
        self.leaves_strays = False
        """For the agents' JobConfig. Only an embedded coordinator sets it."""

    def register(self, job: str, env: dict[str, str], secrets: dict[str, str]) -> None:
        """Register a job's environment. Call this before its Submitted event is emitted or replayed."""
        self._environments[job] = JobEnvironment(env, secrets)

    def save_env(self, job: str, run_dir: Path) -> None:
        """Persist the environment for a restart, ASCII-escaped because values may not be UTF-8. Raises OSError."""
        write_bytes(
            RunFolder(run_dir).environment_file, (json.dumps(self._environments[job].env, indent=2) + "\n").encode()
        )

    def open(
        self,
        entry: Entry,
        file_writer: FileWriter,
        table: NodeTable,
        clock: MachineClock,
        saved_state: SavedState | None = None,
    ) -> JobRecord:
        """Create a job's record from its Submitted event. Without a registered environment, use the stored one."""
        submitted = entry.event
        assert isinstance(submitted, Submitted)  # the caller matched it
        if self.own_folder is not None:
            submitted = replace(submitted, run_dir=str(self.own_folder.root))
        stored = RunFolder(Path(submitted.run_dir)).environment_file
        environment = self._environments.get(submitted.job) or JobEnvironment(
            {name: str(value) for name, value in read_json(stored).items()}
        )
        record = JobRecord(
            entry, submitted, environment, file_writer, table, clock, log=self._log, saved_state=saved_state
        )
        self._jobs[record.id] = record
        return record

    def forget(self, job: str) -> None:
        self._environments.pop(job, None)
        self._jobs.pop(job, None)

    def build_job_config(self, job: JobRecord) -> JobConfig:
        """Build the job config for agents. It includes the workers' secrets, but not the `notify` URLs."""
        spec = job.spec
        names = {*spec.secrets, *spec.credential_names}
        redacted = select_redacted(spec_to_dict(spec), job.environment.secrets)
        secrets = {name: value for name, value in redacted.items() if name in names}
        # `split_binary` sets apart the values that are not valid UTF-8, so that they can be sent as bytes.
        return JobConfig(
            job.id,
            str(job.folder.root),
            spec_to_dict(job.spec_with_credentials),
            job.variables,
            secrets,
            leaves_strays=self.leaves_strays,
        ).split_binary()

    def redacted_report(self, report: NodeReport) -> NodeReport:
        """Remove secret values from a report before it is stored."""
        if not (redactors := self._redactors(report.jobs)):
            return report

        jobs = dict(report.jobs)
        for name, redact in redactors.items():
            texts = {key: redact(getattr(jobs[name], key)) for key in _MAY_HOLD_SECRETS}
            risks = [
                ResumeRisk(redact(risk.code), redact(risk.what), redact(risk.hint)) for risk in jobs[name].resume_risks
            ]
            findings = [
                replace(
                    finding, text=redact(finding.text), hint=redact(finding.hint), evidence=redact(finding.evidence)
                )
                for finding in jobs[name].findings
            ]
            jobs[name] = replace(jobs[name], **texts, resume_risks=risks, findings=findings)
        return replace(report, jobs=jobs)

    def redacted_beat(self, beat: Beat) -> Beat:
        """Remove secret values from a heartbeat. Returns the same object if its jobs have no secrets."""
        if not (redactors := self._redactors(beat.jobs)):
            return beat
        jobs = dict(beat.jobs)
        for name, redact in redactors.items():
            jobs[name] = replace(jobs[name], metrics=redact(jobs[name].metrics))
        return replace(beat, jobs=jobs)

    def _redactors(self, jobs: Iterable[str]) -> dict[str, Callable[[Any], Any]]:
        """Return the redacting function of each of these jobs that has secrets."""
        return {name: job.redactor.value for name in jobs if (job := self._jobs.get(name)) and job.redactor.active}


def parse_timestamp(wall: str) -> float:
    return datetime.fromisoformat(wall).timestamp()
