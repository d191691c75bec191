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
from typing import Final

from zrun.core import env
from zrun.core.command.launcher_words import starts_launcher
from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.launch import runs
from zrun.launch.choice.records import LaunchRequest, PastRun
from zrun.launch.command_record import CommandRecord
from zrun.launch.same_command import Command
from zrun.migrations import launch_records
from zrun.spec.copied_job import to_project
from zrun.spec.identity.invocation import Caller, Invocation
from zrun.spec.identity.values import Differences
from zrun.spec.job import JobSpec

_OF_THE_SHELL: Final = frozenset({"_", "SHLVL", "PWD", "OLDPWD"})
"""A shell changes these variables by itself."""


def describe(spec: JobSpec, context: CommandContext, began: float) -> Invocation:
    """Describe the launch that this process was started for. Its command began at `began`."""
    words = _command_words(context)
    variables = env.snapshot()
    workdir = context.workdir
    if spec.code_copy is not None:  # a further node may give the same command in another copy
        workdir, *words = to_project(spec.code_copy).apply([workdir, *words])
    caller = Caller(words, Path(workdir), frozenset(changed_variables(context, variables)))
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
        old_command: The digest by which old records name the command, from `launch_records.old_digest`.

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
        recorded = launch_records.OldCommand(record.folder, record.command, record.variables)
        return launch_records.compare_launch(recorded, self.spec, self.invocation, self.old_command)
