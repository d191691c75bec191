"""Finds the earlier runs of a launch below a command, for `choose_run`.

In `zrun bash train.sh`, `bash train.sh` is the *command*, and each torchrun line in train.sh is a *launch* with a run
of its own. When the user repeats the command, each launch must find its earlier run. It does so by its *identity*: its
settings, its environment variables, and its *words*, which are the arguments on its command line.

The base class Command (same_command.py) does this for whole commands. A launch differs in two ways:

- Its identity includes the command above it.
- If train.sh has the same torchrun line twice, the second launch must not take the run that the first has just used.

command_part.py calls `describe` for the identity, and builds a LaunchCommand with it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from zrun.client.stored import read_spec
from zrun.core import env, sources
from zrun.core.command.launcher_words import starts_launcher
from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.launch import launch_record, runs
from zrun.launch.choice.records import LaunchRequest, PastRun
from zrun.launch.command_record import CommandRecord
from zrun.launch.launch_record import FIRST_NODE, LaunchRecord
from zrun.launch.same_command import Command
from zrun.migrations import launch_records
from zrun.spec.identity.invocation import Caller, Invocation, settings_of, which_copy
from zrun.spec.identity.values import Differences, digest
from zrun.spec.job import JobSpec

_OF_THE_SHELL: Final = frozenset({"_", "SHLVL", "PWD", "OLDPWD"})
"""A shell changes these variables by itself."""


def describe(spec: JobSpec, context: CommandContext, began: float) -> Invocation:
    """Describe the launch that this process was started for. Its command began at `began`."""
    words = _command_words(context)
    variables = env.snapshot()
    caller = Caller(words, Path(context.workdir), frozenset(changed_variables(context, variables)))
    return Invocation.of(spec, variables, began, caller)


def _command_words(context: CommandContext) -> Sequence[str]:
    """Return the words that stand for the command in the identity of each of its launches."""
    if context.is_job_file:
        return [context.job]
    if "name" in context.options:  # `--name` identifies the command, whatever its arguments are
        return [context.options["name"]]
    if starts_launcher(context.words) and not any(" " in word for word in context.words):
        # In `zrun torchrun train.py`, the command only repeats the launch's own words, so it adds nothing. That is not
        # certain if a word has a space, since that word could be an inline shell script.
        return []
    return context.words


def changed_variables(context: CommandContext, variables: Mapping[str, str]) -> dict[str, str | None]:
    """Return the variables that the command or its launcher has set, and with None, those that it has unset."""
    # `typed_variables` has a fingerprint of each variable that the command had from its start. The symmetric difference
    # has those that were added, removed or changed since.
    names = {name for name, _ in env.fingerprints(variables).items() ^ context.typed_variables.items()} - _OF_THE_SHELL
    return {name: variables.get(name) for name in sorted(names) if not name.startswith("ZRUN_")}


@dataclass(frozen=True, kw_only=True)
class LaunchCommand(Command):
    """One launch of a command. The private methods override the steps by which Command chooses a run.

    Attributes:
        described: The launch's identity, from `describe`.
        names: The names that its earlier runs may have.
        used_run_ids: The runs that the running command's previous launches have taken.
        old_command: The digest by which old records name the command, from `old_digest`.

    """

    described: Invocation
    names: frozenset[str]
    used_run_ids: frozenset[str]
    old_command: str

    def _describe(self) -> Invocation:
        return self.described

    def _request(self) -> LaunchRequest:
        return replace(super()._request(), is_launch=True)

    def _runs(self) -> list[PastRun]:
        """Return the runs that this launch may continue. `view_run` adds how each compares with the launch."""
        folders = runs.find_runs_where(self.runs_dir, self.names.__contains__)
        return [self.view_run(folder) for folder in folders if folder.job not in self.used_run_ids]

    def find_twins(self) -> list[RunFolder]:
        """Return the runs that have this launch's identity. `Command.record` marks them as ambiguous.

        The base class finds those that are running now. This adds those of identical earlier lines in train.sh, unless
        a file that they have read was edited in between.
        """
        used_runs = (self.view_run(RunFolder(self.runs_dir / job)) for job in self.used_run_ids)
        same = [run.folder for run in used_runs if run.match and run.match.is_exact and not run.edited_files]
        return [*same, *super().find_twins()]

    def _compare_old(self, record: CommandRecord) -> Differences | None:
        return _compare_with_old_run(self, record)


# The records of releases up to 0.4.0
#
# They have no identity, but two files from which the comparison is pieced together:
#
#     launch-NODE.json (LaunchRecord)   the launch's words, and a `key` that stands for them
#     command.json (CommandRecord)      its variables, and in `command`, one digest of that key and the settings


def old_digest(spec: JobSpec, context: CommandContext) -> str:
    """Return the digest by which releases up to 0.4.0 identified the command."""
    command = context.job if context.is_job_file else [context.options.get("name") or context.words, context.workdir]
    # `which_copy` tells parallel copies of one command apart, such as the tasks of a Slurm array.
    return digest([command, which_copy(spec, env.snapshot())])


class _OldLaunch(NamedTuple):
    launch: LaunchRecord
    spec: JobSpec
    """Today's job, as the old launch would have had it."""
    word_differences: Differences | None
    """How today's words differ from the old ones, or None if even their number does."""


def _compare_with_old_run(current: LaunchCommand, record: CommandRecord) -> Differences | None:
    """Compare with a run of a release up to 0.4.0. Return None if it cannot be this launch's."""
    old = _read_old_launch(current, record.folder)
    if old.word_differences is None:
        return None
    # The settings are equal if today's, together with the old key, give the recorded digest.
    if record.command != digest([[old.launch.key], *settings_of(old.spec, env.snapshot())]):
        return None

    variables = current.invocation.identity.variables
    # The old run did not record variables whose values looked new each time, like OUT=out/2026-01-31.
    unrecorded = old.launch.changing_variables
    changed = launch_records.changed_variables(record.variables, record.folder.job, variables, unrecorded)
    # If one of them names a place for results, assume that the script now writes elsewhere.
    has_moved = old.word_differences.has_moved or any(
        variables[name].is_place for name in variables.keys() & unrecorded
    )
    return Differences(old.word_differences.words, changed, has_moved)


def _read_old_launch(current: LaunchCommand, folder: RunFolder) -> _OldLaunch:
    launch = launch_record.read(launch_record.locate(folder, FIRST_NODE, current.old_command))
    if launch is None:
        return _assume_first_launch(current)

    # Each launch got a `checkpoint.dir` of its own, which must not count as a changed setting.
    checkpoint = msgspec.structs.replace(current.spec.checkpoint, dir=read_spec(folder)["checkpoint"]["dir"])
    spec = msgspec.structs.replace(current.spec, checkpoint=checkpoint)
    # A word may name a settings file, so the comparison needs the digests of the files that the old rank 0 has read.
    read_digests = sources.read(sources.locate(folder.root, 0)).values()
    return _OldLaunch(
        launch, spec, launch_records.compare_words(launch.words, current.invocation.own_words, read_digests)
    )


def _assume_first_launch(current: LaunchCommand) -> _OldLaunch:
    """Stand in for a launch whose run directory is gone, so that only the record beside its checkpoints is left.

    This builds the key that a command's first launch, number 0, would have had with today's words. If the old words
    were different, so was the key, and `_compare_with_old_run` rejects the run.
    """
    key = digest([current.old_command, digest(current.spec.run), 0])
    return _OldLaunch(LaunchRecord(0, key=key), current.spec, Differences())
