"""Finds the earlier runs of a launch below a command, for `choose_run`.

In `zrun bash train.sh`, `bash train.sh` is the *command*, and each torchrun line in train.sh is a *launch* with a run
of its own. When the user repeats the command, each launch must find its earlier run. It does so by its *identity*: its
settings, its environment variables, and its *words*, which are the arguments on its command line.

The base class Command (same_command.py) does this for whole commands. A launch differs in two ways:

- Its identity includes the command above it.
- If train.sh has the same torchrun line twice, the second launch must not take the run that the first has just used.

command_part.py calls `describe` for the identity, and builds a LaunchCommand with it.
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
        # In `zrun torchrun train.py`, the command only repeats the launch's own words, so it adds nothing. That is not
        # certain if a word has a space, since that word could be an inline shell script.
        words = []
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
    """Return the digest by which releases up to 0.4.0 identified the command."""
    command = context.job if context.is_job_file else [context.options.get("name") or context.words, context.workdir]
    return digest([command, which_copy(spec, env.snapshot())])


@dataclass(frozen=True, kw_only=True)
class LaunchCommand(Command):
    """One launch of a command. The private methods override the steps by which Command chooses a run.

    Attributes:
        described: The launch's identity, from `describe`.
        names: The names that its earlier runs may have.
        used: The ids of the runs that the running command's previous launches have taken.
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
        """Return the runs with the same identity, which get marked because a later repetition cannot tell them apart.

        The base class finds those that are live. This adds the identical launches that the command has made before.
        """
        used_runs = (self.see(RunFolder(self.runs_dir / job)) for job in self.used)
        same = [run.folder for run in used_runs if run.match and run.match.is_exact and not run.edited]
        return [*same, *super()._twins()]

    def _compare_old(self, record: CommandRecord) -> Differences | None:
        """Return how this launch differs from a run of a release up to 0.4.0, or None if they cannot be the same.

        Such a run has its identity in two files:

            the command record   its variables, and `command`: one digest of the launch's `key` and the job's settings
            the launch record    its words, and that `key`

        The digest is computed again with today's settings, and must be equal. Words and variables may differ.
        """
        folder = record.folder
        launch = launch_record.read(launch_record.locate(folder, FIRST_NODE, self.old_command))
        spec = self.spec
        if launch is not None:
            # Each launch got a `checkpoint.dir` of its own, which is among the digested settings. Use the old run's.
            checkpoint = msgspec.structs.replace(spec.checkpoint, dir=read_spec(folder)["checkpoint"]["dir"])
            spec = msgspec.structs.replace(spec, checkpoint=checkpoint)
            # A word may name a settings file, so the comparison needs the digests of the files that the old run read.
            read_digests = sources.read(sources.locate(folder.root, 0)).values()
            word_differences = old_records.compare_words(launch.words, self.invocation.own_words, read_digests)
        else:
            # The run directory is gone, and only the command record's copy beside the checkpoints is left. Rebuild the
            # key of a first launch with today's words. The digest then matches only if the words are the very same.
            launch = LaunchRecord(0, key=digest([self.old_command, digest(spec.run), 0]))
            word_differences = Differences()

        if word_differences is None or record.command != digest([[launch.key], *settings_of(spec, env.snapshot())]):
            return None

        variables = self.invocation.identity.variables
        changed = old_records.changed_variables(record.variables, folder.job, variables, launch.changing_variables)
        # The old run did not record `changing_variables`, whose values looked new each time, like OUT=out/2026-01-31.
        # If one names a place for results, assume that the script now writes elsewhere.
        has_moved = word_differences.has_moved or any(
            variables[name].is_place for name in variables.keys() & launch.changing_variables
        )
        return Differences(word_differences.words, changed, has_moved)
