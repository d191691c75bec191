"""Finds the copy that a command shares with srun's other tasks, or in which it has left launches to continue.

In `zrun --copy-code bash train.sh`, the shell must be in its copy before any launch has chosen its run. A launch's
working directory is a part of its identity. So in the earlier copy the launches find their runs as they would in the
project, and in a new copy they begin new runs.
"""

import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from zrun.client.stored import find_code_copy, read_spec
from zrun.core import env
from zrun.core.host.private_files import make_folder
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.moves import possible_moves
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats import code_copies
from zrun.formats.code_copies import CopyRecord
from zrun.formats.inputs.comparison import InputChanges
from zrun.launch import command_record, finished_launches, runs
from zrun.launch.code_copies import users
from zrun.launch.command_record import CommandRecord
from zrun.launch.launch_record import FIRST_NODE
from zrun.launch.same_command import Command
from zrun.launch.supervisor import slurm_job
from zrun.spec.identity.values import Differences


class Earlier(NamedTuple):
    record: CopyRecord
    is_renewed: bool


def note_use(record: CopyRecord, command: Command) -> None:
    """Let the command's other tasks, and its repetition, find the copy. Raises OSError."""
    step = _own_step(command)
    if record.slurm_step != step:
        record.tasks = []
    if step:
        record.tasks.append(env.get("SLURM_PROCID"))
    record.slurm_step = step
    record.slurm_job = command.slurm.id if command.slurm else ""
    record.name = command.spec.name if command.named else ""
    record.write()

    folder = Path(record.folder)
    if not any(map(_is_exact, _compare(folder, command))):
        make_folder(place := folder / code_copies.COMMANDS / uuid.uuid4().hex)
        CommandRecord.of(RunFolder(folder), command.invocation.identity, has_twin=False).write(place)


def is_taken_by_step(record: CopyRecord, command: Command) -> bool:
    """Whether another of srun's tasks has made or renewed the copy for this command, which may be one of several."""
    step = _own_step(command)
    return bool(step) and record.slurm_step == step and env.get("SLURM_PROCID") not in record.tasks


def _own_step(command: Command) -> str:
    if command.slurm is None or not (slurm_job.step() and env.is_one_of_several_tasks()):
        return ""
    return f"{slurm_job.step()} {command.slurm.requeue_count}"


def find(command: Command) -> Earlier | None:
    """Return the copy for a command that continues no run of its own, or None for a new one. Raises OSError."""
    if command.spec.torchrun is not None:  # the command may have left `--resume` to its launches
        command = replace(command, resume=command.spec.torchrun.options.get("resume"))
    copies = _list_copies(command.runs_dir)
    if _own_step(command):
        records = filter(None, map(code_copies.read, reversed(copies)))
        if shared := next((record for record in records if is_taken_by_step(record, command)), None):
            return Earlier(shared, is_renewed=False)
    if command.resume and (folder := find_code_copy(RunFolder(command.runs_dir / command.resume))):
        record = code_copies.read(folder)
        return None if record is None else Earlier(record, is_renewed=not _is_requeue(record, command))

    for record, is_exact in _list_matching(copies, command):
        if _is_requeue(record, command):
            return Earlier(record, is_renewed=False)
        if command.fresh or command.spec.observe or not (is_exact or command.resume is not None):
            continue
        launches = [run for run in users.list_runs(Path(record.folder)) if _is_launch(run)]
        if launches:
            is_asked = command.resume is not None or command.named
            is_renewed = is_asked or not any(map(command.is_repeated_by_scheduler, launches))
            return Earlier(record, is_renewed) if _continues(launches, command, is_renewed=is_renewed) else None
    return None


def _list_copies(runs_dir: Path) -> list[Path]:
    """Return this user's copies, the one that was used last first."""
    store = runs_dir / code_copies.STORE
    records = reads.glob(store, f"*/{code_copies.RECORD}")
    newest_first = sorted(records, key=lambda record: record.stat().st_mtime_ns, reverse=True)
    return [record.parent for record in newest_first if not describe_foreign_ownership(record.parent)]


def _list_matching(copies: list[Path], command: Command) -> Iterator[tuple[CopyRecord, bool]]:
    """Yield the copies of this very command, and then those of one with other variables. True marks the former."""
    similar = []
    for folder in copies:
        comparisons = _compare(folder, command)
        if not (comparisons or command.named) or (record := code_copies.read(folder)) is None:
            continue
        is_exact = record.name == command.spec.name if command.named else any(map(_is_exact, comparisons))
        # A requeue may come on another day.
        may_differ = command.invocation.dated_word_positions if _is_requeue(record, command) else frozenset()
        if is_exact:
            yield record, True
        elif any(may_differ.issuperset(differences.words) for differences in comparisons):
            similar.append((record, False))
    yield from similar


def _compare(folder: Path, command: Command) -> list[Differences]:
    """Compare with each command that has used the copy, which may have moved since."""
    comparisons = []
    for record in filter(None, map(command_record.read, reads.list_folder(folder / code_copies.COMMANDS))):
        before_moves = map(command.invocation.identity_before, possible_moves(record.folder.root, folder))
        for identity in (command.invocation.identity, *before_moves):
            if record.identity is not None and identity.settings == record.identity.settings:
                differences = identity.with_hashed_texts(folder.name).compare(record.identity)
                comparisons += [] if differences is None else [differences]
    return comparisons


def _is_exact(differences: Differences) -> bool:
    return not (differences.words or differences.variables)


def _is_requeue(record: CopyRecord, command: Command) -> bool:
    return command.slurm is not None and command.slurm.requeue_count > 0 and record.slurm_job == command.slurm.id


def _is_launch(run: RunFolder) -> bool:
    torchrun = read_spec(run)["torchrun"]
    return torchrun is not None and torchrun["taken_over"]


def _continues(launches: list[RunFolder], command: Command, *, is_renewed: bool) -> bool:
    """Whether the command would resume or pass over any of these launches, by the files that the copy would have."""
    if command.resume is not None:
        return True
    records = filter(None, (finished_launches.find_earlier(run, FIRST_NODE, "") for run in launches))
    if not any(record.is_of_interrupted_command() for record in records) or any(map(users.is_live, launches)):
        return False
    if command.named or "code" in command.spec.allow_changed:
        return True

    edited = [runs.edited_sources(run, in_project=is_renewed) for run in launches]
    if all(edited):
        job = launches[0].job
        command.say(
            f"zrun: {job} did not finish, but {InputChanges(edited[0]).describe(job)}; starting a new run "
            f"(--resume={job} would continue it)"
        )
    return not all(edited)
