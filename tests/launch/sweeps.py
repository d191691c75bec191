"""Gives sweeps to the code that chooses runs. Run directories are made by hand, and no job starts."""

import json
import os
import tempfile
import time
from contextlib import chdir
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from unittest import mock

from tests.support.input_record import record_result, record_sources

from zrun.core import env
from zrun.core.command.processes import close_launches
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.formats.script_saves.ledger import Ledger
from zrun.launch import runs
from zrun.launch.command_part import CommandPart
from zrun.launch.same_command import Command
from zrun.launch.supervisor import slurm_job
from zrun.spec.job import Checkpoint, JobSpec, Torchrun, spec_to_dict

_clock = count(1)


@dataclass
class Outcome:
    """`how` is new, resumed or passed. `owner` is the member that has begun the run."""

    how: str
    owner: object
    job: str
    spec: JobSpec


@dataclass
class Project:
    """A folder in which one command is given again and again, as `with project.command(): project.train(...)`."""

    top: Path
    as_launches: bool = True
    checkpoint_dir: str = "checkpoints"
    owners: dict = field(default_factory=dict)
    messages: list = field(default_factory=list)

    def __post_init__(self):
        self.workdir = self.top / "project"
        self.temporary = self.top / "tmp"
        self.runs = self.workdir / "runs"
        self.workdir.mkdir()
        self.temporary.mkdir()
        (self.workdir / "train.py").write_text("")
        os.utime(self.workdir / "train.py", (1, 1))

    def begin(self, words=("bash", "sweep.sh"), variables=None, **options):
        """Give the command."""
        self.typed = {"TMPDIR": str(self.temporary)} | (variables or {})
        self.options = options
        typed = env.fingerprints(self.typed)
        name = options.get("name", "sweep")
        self.context = CommandContext(
            list(words), name, str(self.workdir), str(self.runs), "python", typed_variables=typed, options=options
        )
        self.folder = CommandFolder(Path(tempfile.mkdtemp(dir=self.top)))
        self.folder.create(self.context)
        self.messages.clear()

    def end(self, status):
        close_launches(self.folder, status)

    def train(self, member, arguments=(), variables=None, *, state="SUCCEEDED", reads=(), saves=None, row_in=None):
        """Run one member until `state`, unless it is passed over. If it succeeds, it adds a row to `row_in`."""
        spec = JobSpec(
            "train",
            ["train.py", *map(str, arguments)],
            workdir=str(self.workdir),
            checkpoint=Checkpoint(dir=self.checkpoint_dir),
            torchrun=Torchrun(taken_over=self.as_launches),
        )
        with (
            mock.patch.dict(os.environ, self.typed | (variables or {}), clear=True),
            mock.patch.object(slurm_job, "describe", return_value={}),
            mock.patch.object(os, "fsync"),
            chdir(self.workdir),
        ):
            part = None
            if self.as_launches:
                part = CommandPart(spec, self.folder, self.context, "first", self.messages.append)
                if part.pass_over():
                    job = Path(self.folder.notes("records")[-1]).parent.name
                    return Outcome("passed", self.owners[job], job, part.spec)
            resume = self.options.get("resume")
            command = part.command() if part else Command(self.runs, spec, slurm_job.from_env(), resume=resume)
            choice = command.choose()
            self.messages.append(choice.message)
            folder = choice.folder or runs.make_folder(self.runs, command.spec.name)
            runs.write_job(folder, spec_to_dict(command.spec), "", command.slurm)
            os.utime(folder.spec_json, (0, next(_clock)))
            command.record(folder, unasked=choice.is_implicit_resume)
            if part:
                part.on_run_chosen(folder)
            self._act_as_ranks(folder, state, ["train.py", *reads], saves or f"model-{member}.pt")
            if row_in and state == "SUCCEEDED":
                record_result(folder, row_in)
                with row_in.open("a") as table:
                    table.write(f"{member}\n")
            if part:
                part.finish(0 if state == "SUCCEEDED" else 105)
        owner = self.owners.setdefault(folder.job, member)
        return Outcome("resumed" if choice.folder else "new", owner, folder.job, command.spec)

    def _act_as_ranks(self, folder, state, reads, saves):
        record_sources(folder, reads)
        if state == "SUCCEEDED":
            (model := self.workdir / saves).write_text(str(time.time()))
            folder.node("here").mkdir(exist_ok=True)
            Ledger(folder.node("here"), 1, 0).append("written", path=str(model), kind=2, setup=False)
        attempts = [{"attempt": 1, "nodes": ["here"]}]
        saved = {"checkpoints": [{"step": 1}], "script_checkpoint": {"step": 1}}
        folder.verdict_file.write_text(json.dumps({"state": state, "attempts": attempts} | saved))
