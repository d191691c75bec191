"""Works out whether and how a restart would use a save of the script's own, and announces the save with those terms.

For example, a script that has written `last.pt` may be resumed "by setting its --resume (untried)".

An *export* is a save with weights, but without the optimizer's state.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from zrun.core.diagnosis.risks import OPTIMIZER_RESET
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves import file_types, saves
from zrun.restart.script_saves import latest
from zrun.restart.script_saves.announcements.message import SaveTerms, announce
from zrun.restart.script_saves.options import resume_names
from zrun.restart.script_saves.origin import OriginFinder
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of


class FrameworkTerms:
    """Lets the newest training under Trainer or Lightning judge the saves, because it chooses among them later."""

    def __init__(self, _rank: RankContext) -> None:
        self.judge: Callable[[int], tuple[Path, SaveTerms] | None] | None = None
        """Set only under a framework. Takes the step of a save, and returns the checkpoint that a restart would use."""


class SaveJudge:
    """Judges the saves that the Announcer has found complete. It runs on rank 0."""

    def __init__(self, rank: RankContext, tracker: Tracker, origin: OriginFinder) -> None:
        self._rank = rank
        self._tracker = tracker
        self._origin = origin
        self._all_nodes_see_saves = False
        self._has_forecast_stop = False
        self._guessed_setting: str | None = None
        self._has_optimizer_state = True
        """Whether the optimizers had any state at the last save. They may be gone by the script's exit."""

    def note_optimizers(self) -> None:
        """Call on the training thread when the script writes a file of a save."""
        optimizers = optimizer_steps_of(self._rank).once_per_step_optimizers()
        # If zrun knows no optimizer, it assumes that there is one with state.
        self._has_optimizer_state = not optimizers or any(map(_may_have_state, optimizers))

    def announce_save(
        self, step: int, path: str, next_s: float = 0.0, *, find_value: Callable[[], str], is_export: bool
    ) -> None:
        """Announce the save of `step`. `next_s` is the expected time until the next save.

        `find_value` returns what a restart would put in for {checkpoint}, or "" if that is unknown. It may list a
        folder, so it is called only if the advice will show it.
        """
        framework_judge = self._rank.part(FrameworkTerms).judge
        if framework_judge is None:
            announce(
                self._rank,
                step,
                path,
                next_s,
                self._terms_of_script(Path(path), find_value, is_export=is_export),
            )
        elif (chosen := framework_judge(step)) is not None:
            # `path` may also cover what the script has saved after the same step, such as the final model.
            checkpoint, terms = chosen
            # A checkpoint on one node's own disk is not announced, because the other nodes could not load it.
            if self._is_shared(checkpoint.absolute()):
                announce(self._rank, step, checkpoint, next_s, terms)

    def announce_found(self, checkpoint: latest.Checkpoint) -> None:
        """Announce a save that is to count only if the attempt ends before the script goes on."""
        terms = self._terms_of_script(Path(checkpoint.path), lambda: checkpoint.path, is_export=checkpoint.is_export)
        announce(self._rank, checkpoint.step, checkpoint.path, terms=terms, kind=RankEventKind.SAVE_FOUND)

    def _terms_of_script(self, path: Path, find_value: Callable[[], str], *, is_export: bool) -> SaveTerms:
        """Return how a restart would use this save of a script without a framework."""
        way_to_resume = self._way_to_resume(path, is_export=is_export)
        self._forecast_stop(path, is_export=is_export)
        arguments = "" if way_to_resume else self._tracker.handover.suggested_restart_args
        setting = "" if way_to_resume else self._guess_setting()
        return SaveTerms(
            resumable=way_to_resume is not None,
            how=way_to_resume or "",
            arguments=arguments,
            setting=setting,
            checkpoint=find_value() if arguments or setting else "",
            lacks=self._describe_lack(is_export=is_export),
            is_export=is_export,
            # With a captured loop, it is unknown whether a restart will choose this save or zrun's own state.
            lead=None if self._rank.settings.capture_loop else 0,
            # For a loop that zrun only watches, name the checkpoint from before this job that the script began with.
            origin="" if training_of(self._rank).savers else self._origin.path,
        )

    def _forecast_stop(self, path: Path, *, is_export: bool) -> None:
        """Say if a restart would get this save through the resume option, and be ended for its new optimizer."""
        option = self._tracker.handover.option_to_fill
        reason = ""
        # A loop that zrun saves itself does not depend on the option.
        is_passed = not training_of(self._rank).savers and not self._tracker.resumption.started_over
        if option is not None and is_passed and self._describe_lack(is_export=is_export) and self._is_shared(path):
            reason = (
                f"{option.name} would get a save without the optimizer's state, unless the script rejects that "
                "(--max-restarts accepts the loss)"
            )
        if reason or self._has_forecast_stop:
            training_of(self._rank).protection_reporter.note_stop(OPTIMIZER_RESET, reason)
        self._has_forecast_stop = bool(reason)

    def _way_to_resume(self, path: Path, *, is_export: bool) -> str | None:
        """Say how the script would load the save, such as "by setting its --resume", or return None if it would not."""
        resumption = self._tracker.resumption
        way_to_resume = self._tracker.handover.describe_restart()
        # Without the user's `restart.args`, zrun must fill in an option itself. It does not if a node lacks the save.
        if way_to_resume is not None and not self._rank.settings.restart_args and not self._is_shared(path):
            way_to_resume = None

        # The script is known to resume if it has done so in this attempt, or if it uses zrun's Resumable, whose saver
        # writes the script's checkpoints and not zrun's state.
        savers = training_of(self._rank).savers
        has_own_resume = bool(savers) and not savers[0].saves_state
        if resumption.has_loaded_own() or has_own_resume:
            return way_to_resume or "which it loads by itself"

        # Otherwise promise no resume from mere weights, or if this attempt has started over despite a checkpoint.
        if way_to_resume is None or is_export or resumption.started_over:
            return None
        return f"{way_to_resume} (untried)"

    def _describe_lack(self, *, is_export: bool) -> str:
        return "the optimizer's state" if is_export and self._has_optimizer_state else ""

    def _guess_setting(self) -> str:
        # The guess comes from the calling thread's stack, so that of one of zrun's own threads must not be kept.
        if self._guessed_setting is None and training_of(self._rank).in_training_thread():
            self._guessed_setting = resume_names.guess_setting()
        return self._guessed_setting or ""

    def _is_shared(self, path: Path) -> bool:
        """Return whether all nodes see this attempt's ledger and `path`. True is cached, to spare further reads."""
        if not self._all_nodes_see_saves:
            entries = self._tracker.ledger.read() if self._rank.world_size > 1 else []
            self._all_nodes_see_saves = self._tracker.handover.is_shared(self._rank.attempt, path, entries)
        return self._all_nodes_see_saves

    def announce_unusable(self, save: saves.Save, *, announced: saves.Save) -> None:
        """Report that a restart cannot resume, if `save` is no checkpoint but has overwritten the `announced` one.

        For example, a script may end by writing only its weights to the file that held its full checkpoint.
        """
        announced_files = set(announced.state_files)
        overwritten_files = [path for path in save.state_files if path in announced_files]
        # A file that is still incomplete does not show yet what the new save holds.
        if overwritten_files and all(map(file_types.is_complete, overwritten_files)):
            is_export = latest.is_export(save)
            terms = SaveTerms(resumable=False, lacks=self._describe_lack(is_export=is_export), is_export=is_export)
            announce(self._rank, save.id.step, os.path.commonpath(overwritten_files), terms=terms)


def _may_have_state(optimizer: Any) -> bool:
    """False for SGD without momentum. Only torch's own optimizers are known to keep all their state in `state`."""
    return not type(optimizer).__module__.startswith("torch.optim.") or any(optimizer.state.values())
