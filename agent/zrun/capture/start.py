"""Decides before the script runs whether this attempt resumes its loop, and edits the loops if it does.

The decision follows from the ledger, which the `Tracker` of the script's files holds. Its deciding entry is one of
these:

    none                 the script runs unedited, and its loop is saved
    a plan               the loop was saved: edit its *nest*, the loops around the step, to skip to the saved place
    a refusal            the earlier states are unusable: go on as without an entry
    a lasting refusal    the loop cannot be resumed exactly: save nothing

A Capture does the saving (capture.py), and its Reentry does the skipping (resuming/reentry.py).

This module must not import torch.
"""

import builtins
import json
from dataclasses import replace
from functools import partial
from types import CodeType, ModuleType, TracebackType
from typing import TYPE_CHECKING, Final

from zrun.capture import refusal
from zrun.capture.loop_hooks import EditedLoopHooks
from zrun.capture.refusal import REFUSED, RefusalError
from zrun.capture.resuming import exits, rewriting
from zrun.capture.resuming.changed_files import ChangedFiles
from zrun.capture.saving import plan, script_logs
from zrun.capture.saving.logs import Logs
from zrun.capture.script import frames
from zrun.capture.script.nest import Nest
from zrun.core import env
from zrun.core.guard import Guard, summarize
from zrun.core.hooks import patches
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import hooks, restart_args
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext
from zrun.watch.script_hooks import script_hooks_of

if TYPE_CHECKING:
    from zrun.capture.capture import Capture

_NEEDED_HOOKS: Final = ("steps", "log-flushing", "checkpoint-tracking", "loader-workers", "batch-seeding")


class Loops:
    """Surrounds the script as a context manager, and creates the Capture once the script has imported torch."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._capture: Capture | None = None
        self._loop_hooks = EditedLoopHooks(rank)

    def prepare(self, arguments: list[str]) -> None:
        """Read the ledger, and arrange for the capture. Call it before `restart.args` are added."""
        rank = self._rank
        # Saving the loop is pointless if the job never resumes, and impossible without a checkpoint directory.
        is_wanted = rank.settings.resume != "never" and env.get(env.CHECKPOINT_DIR)
        if not is_wanted:
            return

        try:
            frames.check_python()
            tracker = _require_hooks()
        except RefusalError as declined:
            refusal.report(rank, "zrun does not save this loop", declined)
            return
        # The guard turns an error into a warning, and the pause hides zrun's own file operations from the tracker.
        with Guard("checkpoint.capture_loop", rank.warn), tracker.paused():
            script_logs.install(rank)
            self._prepare(tracker, plan.Start(list(arguments), env.snapshot()))

    def _prepare(self, tracker: Tracker, start: plan.Start) -> None:
        """Act on the deciding entry. `start` has the script's arguments and environment, and gets the plan, if any."""
        rank = self._rank
        entry = self._agreed_entry(tracker)
        logs = Logs(tracker)
        files = ChangedFiles(tracker)

        # An earlier attempt has captured the loop, and zrun has a checkpoint, but it may still refuse to use that.
        if entry is not None and rank.settings.committed is not None:
            self._prepare_fallback(tracker)

        if entry is not None and entry["event"] == REFUSED and entry["lasting"]:
            return
        if entry is not None and entry["event"] == plan.PLANNED:
            start = self._edit_loops(start, entry)
            # If zrun resumes the loop, the script is not given its own checkpoint as well.
            tracker.handover.is_withheld = start.plan is not None
            if start.plan is not None:
                files.prepare_resume(start.plan.training, entry["attempt"])
        when_imported("torch", partial(self._install, tracker, logs, files, start))

    def _prepare_fallback(self, tracker: Tracker) -> None:
        """Let the script resume from its own checkpoint, in case zrun refuses to resume its loop.

        Once zrun has a checkpoint (`committed` is its step), it normally neither passes the script its own checkpoint,
        nor hides a save of the script that was cut off. This turns both on again.
        """
        self._rank.settings = replace(self._rank.settings, committed=None)
        tracker.handover.set_aside_unfinished()

    def _agreed_entry(self, tracker: Tracker) -> Entry | None:
        """Return the ledger entry that decides whether this attempt resumes.

        Nodes may see different ledgers. A refusal on any of them counts.
        """
        entry = plan.newest_entry(tracker.entries)
        # There is nothing to agree on in a first attempt, or on a single node.
        if self._rank.attempt < 2 or int(env.of_rank("GROUP_WORLD_SIZE") or 1) == 1:
            return entry

        entries: list[Entry] = []
        for event in (REFUSED, plan.PLANNED):
            own = [json.dumps(entry)] if entry is not None and entry["event"] == event else []
            # Through the rendezvous store, all ranks get the entry of one rank that has this event.
            entries += map(json.loads, restart_args.of_any_rank(self._rank, own, event))
        return plan.newest_entry(entries)

    def _edit_loops(self, start: plan.Start, entry: Entry) -> plan.Start:
        """Have the plan's loops edited as their modules load. Return `start` as it is if the plan is refused."""
        try:
            planned = plan.read_plan(entry)
            nest = self._find_nest(planned, start.arguments)
        except RefusalError as declined:
            refusal.record(declined)
            refusal.report(self._rank, "zrun does not resume this loop", declined)
            return start

        # The edited loops find their hooks under a built-in name, from whichever module they are in.
        setattr(builtins, rewriting.HOOKS, self._loop_hooks)
        for module in {level.module for level in nest.levels}:
            if module == "__main__":
                script_hooks_of(self._rank).code_editors.append(partial(_edit_script, nest))
            else:
                when_imported(module, partial(_edit_module, nest, module))
        return replace(start, plan=planned, nest=nest)

    def _find_nest(self, planned: plan.LoopPlan, arguments: list[str]) -> Nest:
        """Find the plan's loops. The number of ranks and the arguments must be as before, unless None is passed."""
        if env.get(env.ADDED_RANK):  # the script has started this rank, and chosen its arguments
            return planned.find_nest(ranks=None, arguments=None)

        # Only a command that runs once per node, such as `zrun python train.py`, has these "variables".
        is_command = json.loads(env.get(env.COMMAND) or "{}").get("variables") is not None
        if is_command and self._rank.world_size == 1:  # the job's command may yet start further ranks
            return planned.find_nest(ranks=None, arguments=arguments)
        return planned.find_nest(ranks=self._rank.world_size, arguments=arguments)

    def _install(
        self, tracker: Tracker, logs: Logs, files: ChangedFiles, start: plan.Start, _torch: ModuleType
    ) -> None:
        """Create the Capture, now that the script has imported torch."""
        if self._rank.is_forked_child:  # such as a loader's worker, which must not save
            return
        try:
            from zrun.capture.capture import Capture

            capture = Capture(self._rank, tracker, logs, files, start)
            capture.install()
            self._capture = capture
            self._loop_hooks.capture = capture
        except Exception as error:
            declined = error if isinstance(error, RefusalError) else RefusalError(summarize(error))
            if start.plan is not None:
                # The script was not given its own checkpoint, so it must not go on. This ends the rank.
                exits.refuse_resume(self._rank, declined)
            refusal.report(self._rank, "zrun does not save this loop", declined)

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._capture is not None:
            self._capture.script_ended(error)


def _require_hooks() -> Tracker:
    """Return the tracker of the script's files. Raises RefusalError."""
    tracker = hooks.current()
    if tracker is None or not all(map(patches.is_on, _NEEDED_HOOKS)):
        raise RefusalError("a hook that it needs is off")
    return tracker


def _levels_in(nest: Nest, module: str) -> dict[int, int]:
    """Return the level of each of the nest's loops in this module, by the loop's first line."""
    return {level.loop.lineno: number for number, level in enumerate(nest.levels) if level.module == module}


def _edit_script(nest: Nest, code: CodeType) -> CodeType:
    """Return the script's code with its loops edited, or unchanged if it was not compiled from the nest's source."""
    source = next(level.source for level in nest.levels if level.module == "__main__")
    return code if source.scope_of(code) is None else rewriting.rewrite(source, _levels_in(nest, "__main__"))


def _edit_module(nest: Nest, name: str, _module: ModuleType) -> None:
    source = next(level.source for level in nest.levels if level.module == name)
    rewriting.replace_functions(source, _levels_in(nest, name))
