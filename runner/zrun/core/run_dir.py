"""The paths in a run directory. This module does no I/O."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.ids import JobId

LEFT_OUT_MODULES: Final = "modules-left-out.txt"
"""In a node's directory: the packages that a standby must not import. Written by the agent."""
OWN_SAVE_REQUEST: Final = "own-save-request"
"""An empty file in the run directory, which says that zrun itself has asked for the next save."""

# Flags for a *standby*, a process that imports ahead in order to become a rank quickly.
WANTED: Final = "wanted"
"""Tells a standby not to yield to other work."""
NO_PRELOAD: Final = "no-preload"
"""Tells a standby that an attempt is already waiting for it, so that importing ahead would gain nothing."""
ANY_NODE_RANK: Final = "any-seat"
"""Tells a standby that its node has no node rank yet, so it must not import anything that may read the rank."""


@dataclass(frozen=True, slots=True)
class RunFolder:
    """`runs/<job-id>/` beside the job file, or --run-dir. Folders are 0700, files 0600."""

    root: Path

    @property
    def job(self) -> JobId:
        return JobId(self.root.name)

    @property
    def job_yaml(self) -> Path:
        """The resolved job file, with defaults and without secrets."""
        return self.root / "job.yaml"

    @property
    def spec_json(self) -> Path:
        """The same as JSON, for programs."""
        return self.root / "spec.json"

    @property
    def gitignore(self) -> Path:
        return self.root / ".gitignore"

    @property
    def removal_marker(self) -> Path:
        """An empty file beside a deleted run, which tells its standing coordinator to forget it."""
        return self.root.with_name(f".zrun-removed-{self.job}")

    @property
    def slurm_job(self) -> Path:
        """The Slurm job that launched this run last."""
        return self.root / "slurm-job-id"

    @property
    def resume_request(self) -> Path:
        """A launch's request to the next coordinator, which journals it as a `resume` command and removes it."""
        return self.root / "resume.json"

    @property
    def auto_resume_marker(self) -> Path:
        """Exists if a launch has resumed this run by itself, without `--resume`.

        The file is empty at first. If a rank refuses that resume because settings have changed, it lists them here.
        """
        return self.root / "continued-unasked"

    @property
    def accepted_edits_marker(self) -> Path:
        """Exists if the run's latest launch has settled any edits, and is no requeue or replacement container."""
        return self.root / "edits-accepted"

    @property
    def code_allowed_once_marker(self) -> Path:
        """Exists if a command that has resumed the run has added `--allow-changed code`, which must not last."""
        return self.root / "code-allowed-once"

    @property
    def resume_audit_dir(self) -> Path:
        """The ranks' records for checking a resume."""
        return self.root / "audit"

    def step_records(self, attempt: int) -> Path:
        """What the ranks have measured in the steps that a resume may repeat."""
        return self.resume_audit_dir / f"steps-of-attempt-{attempt}"

    @property
    def attributes_report_file(self) -> Path:
        """What the newest resume of Trainer or Lightning has done with the script's attributes."""
        return self.resume_audit_dir / "attributes.json"

    @property
    def plan(self) -> Path:
        """The plan that `zrun launch` made, if any."""
        return self.root / "plan.json"

    @property
    def verdict_file(self) -> Path:
        return self.root / "verdict.json"

    @property
    def data_order_file(self) -> Path:
        """The parameters of the data order (formats/batches/index.py), written by rank 0."""
        return self.root / "data.json"

    @property
    def seed_file(self) -> Path:
        """The seed that a Session has taken from its script, unless that is 0. It is written by rank 0."""
        return self.root / "seed.json"

    @property
    def start_seed_file(self) -> Path:
        """The seed of the script's set-up, if it comes from a checkpoint or a Slurm step. The ranks write it."""
        return self.root / "start-seed.json"

    @property
    def seeds_dir(self) -> Path:
        """Empty files whose names say which attempt's seed an unseeded script keeps. The ranks write them."""
        return self.root / "seeds"

    @property
    def events(self) -> Path:
        return self.root / "events.jsonl"

    @property
    def sent_notifications_file(self) -> Path:
        """The notifications already sent, one JSON line each. They are not sent again."""
        return self.root / "messages.jsonl"

    @property
    def launch_messages(self) -> Path:
        """The notifications that this job is to send for other jobs, one JSON line each.

        If the job's command calls a launcher such as torchrun, that launch is a job too, but lacks the webhooks' URLs.
        """
        return self.root / "launch-messages.jsonl"

    @property
    def journal(self) -> Path:
        return self.root / "journal.db"

    @property
    def environment_file(self) -> Path:
        """The job's variables. Only a standalone coordinator writes them down."""
        return self.root / "env.json"

    @property
    def token(self) -> Path:
        return self.root / "token"

    @property
    def coordinator_address_file(self) -> Path:
        """{address, pid}: where the embedded coordinator listens, rewritten at each of its starts."""
        return self.root / "coordinator.json"

    @property
    def supervisor_lock(self) -> Path:
        """Held by flock while a supervisor is alive; holds its pid."""
        return self.root / "supervisor.lock"

    @property
    def supervisor_state(self) -> Path:
        return self.root / "supervisor.json"

    @property
    def supervisor_log(self) -> Path:
        return self.root / "supervisor.log"

    @property
    def launch_ids_file(self) -> Path:
        """The ids of the launches that the job's command has made since it was last given, one to a line."""
        return self.root / "launches"

    @property
    def checkpoints(self) -> Path:
        return self.root / "checkpoints"

    def attempt_logs(self, attempt: int) -> Path:
        return self.root / "logs" / f"attempt-{attempt}"

    def rank_log(self, attempt: int, rank: int) -> Path:
        return self.attempt_logs(attempt) / f"rank-{rank}.jsonl"

    @property
    def batches(self) -> Path:
        return self.root / "batches"

    def batch_records(self, attempt: int) -> Path:
        """The samples that the ranks read from the script's own DataLoader (formats/batches/records.py)."""
        return self.batches / f"attempt-{attempt}"

    def data_positions(self, rank: int) -> Path:
        """A rank's positions in the data at the framework's last checkpoints."""
        return self.root / "positions" / f"rank-{rank}"

    @property
    def metrics(self) -> Path:
        return self.root / "metrics"

    def node_metrics(self, node: str) -> Path:
        """The values that one node's ranks have reported, over all attempts (formats/metrics/records.py)."""
        return self.metrics / f"{node}.jsonl"

    def incident(self, number: int) -> Path:
        return self.root / "incidents" / f"{number:04d}"

    def node_lock(self, node: str) -> Path:
        return self.root / f"node-{node}.lock"

    def node(self, node: str) -> Path:
        """The directory of one node's agent."""
        return self.root / f"node-{node}"

    def preemption_notice_file(self, node: str) -> Path:
        """The file in which an external system gives the reason for preempting this node."""
        return self.node(node) / "notice"

    def node_attempt(self, node: str, attempt: int) -> Path:
        """torchrun's log and error files of one attempt, and any raw output that could not be converted."""
        return self.node(node) / f"attempt-{attempt}"

    def first_rank_file(self, node: str, attempt: int) -> Path:
        """The number of the node's lowest rank in that attempt."""
        return self.node_attempt(node, attempt) / "first-rank"
