"""Finds the earlier runs of a launch below a command, for `choose_run`.

A launch is recognized like a command (same_command.py), with two differences. Its identity includes the command above
it. And it cannot have a run that another launch of this command has just used.

For example, `zrun bash train.sh` is a command, and each torchrun line in train.sh is a launch. command_part.py calls
`describe` for the launch's identity, and builds a LaunchCommand with it. `old_digest` and `_compare_old` serve only the
runs of releases up to 0.4.0, whose launch records have *format 1*.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from zrun.client.stored import read_spec
from zrun.core import env, sources
from zrun.core.command.launcher_words import starts_launcher
from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.launch import launch_record, runs
from zrun.launch.choice import LaunchRequest, PastRun
from zrun.launch.command_record import CommandRecord
from zrun.launch.identity import old_records
from zrun.launch.identity.invocation import Caller, Invocation, settings_of, which_copy
from zrun.launch.identity.values import Differences, digest
from zrun.launch.launch_record import FIRST_NODE, LaunchRecord
from zrun.launch.same_command import Command
from zrun.spec.job import JobSpec

_OF_THE_SHELL: Final = frozenset({"_", "SHLVL", "PWD", "OLDPWD"})
"""A shell changes these variables by itself."""


def describe(spec: JobSpec, context: CommandContext, began: float) -> Invocation:
    """Describe the launch that this process was started for. Its command began at `began`."""
    # Choose the words that stand for the command in the launch's identity.
    if context.is_job_file:
        words = [context.job]
    elif "name" in context.options:
        words = [context.options["name"]]
    elif starts_launcher(context.words) and not any(" " in word for word in context.words):
        # The command is itself a launcher, as in `zrun torchrun train.py`. A word with a space could be a shell script.
        words = []  # the launch has all that matters of a launcher's command line
    else:
        words = context.words

    variables = env.snapshot()
    caller = Caller(words, Path(context.workdir), frozenset(changed_variables(context, variables)))
    return Invocation.of(spec, variables, began, caller)


def changed_variables(context: CommandContext, variables: Mapping[str, str]) -> dict[str, str | None]:
    """Return the variables that the command or its launcher has set, and with None, those that it has unset."""
    # `typed_variables` has a fingerprint of each variable that the command had from its start. The symmetric difference
    # has those that were added, removed or changed since.
    names = {name for name, _ in env.fingerprints(variables).items() ^ context.typed_variables.items()} - _OF_THE_SHELL
    return {name: variables.get(name) for name in sorted(names) if not name.startswith("ZRUN_")}


def old_digest(spec: JobSpec, context: CommandContext) -> str:
    """Return what identified the command in format 1 of the launch record."""
    command = context.job if context.is_job_file else [context.options.get("name") or context.words, context.workdir]
    return digest([command, which_copy(spec, env.snapshot())])


@dataclass(frozen=True, kw_only=True)
class LaunchCommand(Command):
    """One launch of a command. The private methods override the steps by which Command chooses a run.

    Attributes:
        described: The launch's identity, from `describe`.
        names: The names that its earlier runs may have.
        used: The runs that stand for the command's earlier launches this time. None of them can stand for this one too.
        old_command: The digest by which old records name the command, from `old_digest`.

    """

    described: Invocation
    names: frozenset[str]
    used: frozenset[str]
    old_command: str

    def _describe(self) -> Invocation:
        return self.described

    def _request(self) -> LaunchRequest:
        return replace(super()._request(), is_launch=True)

    def _runs(self) -> list[PastRun]:
        """Return the runs that this launch may continue. `see` adds how each compares with the launch."""
        folders = runs.find_runs_where(self.runs_dir, self.names.__contains__)
        return [self.see(folder) for folder in folders if folder.job not in self.used]

    def _twins(self) -> list[RunFolder]:
        """Return the runs that cannot be told from this launch's, including those of the command's earlier launches."""
        used_runs = (self.see(RunFolder(self.runs_dir / job)) for job in self.used)
        same = [run.folder for run in used_runs if run.match and run.match.is_exact and not run.edited]
        return [*same, *super()._twins()]

    def _compare_old(self, record: CommandRecord) -> Differences | None:
        """Compare with a run of a release up to 0.4.0, which kept a launch's words in its launch record."""
        folder = record.folder
        launch = launch_record.read(launch_record.locate(folder, FIRST_NODE, self.old_command))
        spec = self.spec
        if launch is not None:
            # The old digest covers the launch's own folder below `checkpoint.dir`, so take that from the run.
            checkpoint = msgspec.structs.replace(spec.checkpoint, dir=read_spec(folder)["checkpoint"]["dir"])
            spec = msgspec.structs.replace(spec, checkpoint=checkpoint)
            read_digests = sources.read(sources.locate(folder.root, 0)).values()
            word_differences = old_records.compare_words(launch.words, self.invocation.own_words, read_digests)
        else:  # the run directory is gone, so only the very same words can be recognized
            # Rebuild the key that such a release would have given the first launch with these words.
            launch = LaunchRecord(0, key=digest([self.old_command, digest(spec.run), 0]))
            word_differences = Differences()
        # `record.command` is the old digest of all that must be exactly equal.
        if word_differences is None or record.command != digest([[launch.key], *settings_of(spec, env.snapshot())]):
            return None

        variables = self.invocation.identity.variables
        # `changing_variables` were not recorded, because their values looked new. If one of them names a place for
        # results, that place is taken to have moved.
        changed = old_records.changed_variables(record.variables, folder.job, variables, launch.changing_variables)
        has_moved = word_differences.has_moved or any(
            variables[name].is_place for name in variables.keys() & launch.changing_variables
        )
        return Differences(word_differences.words, changed, has_moved)
