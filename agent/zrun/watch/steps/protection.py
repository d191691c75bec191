"""Tells the agent how well this training is protected: who saves it, and what a resume would miss or read again.

The saves themselves are reported elsewhere, as they end. This module must not import torch.
"""

import inspect
import traceback
from collections.abc import Callable, Sequence
from typing import Final

from zrun.core.ipc.events import RankEventFields, RankEventKind
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.saver import Saver

_NOTABLE_REREAD_S: Final = 5.0
_MAX_NAMES: Final = 3


class ProtectionReporter:
    """Collects the facts, which other parts of the rank set.

    Rank 0 reports at the first step after a change, and only if the facts differ from those reported last.

    When a training ends or raises, its savers are removed. No step follows, so that is not reported as a loss of
    protection. That is intended, because their saves stay valid.
    """

    def __init__(self, rank: RankContext) -> None:
        self.is_due = True
        """A fact may have changed, so the Training calls `report` after the next step."""
        self.reread_s = 0
        """The seconds for which a resume would read data again, or 0 if they are too few to mention."""
        self.missing: list[str] = []
        """The first few dataset attributes that a resume would not restore."""
        self.has_loaded: Callable[[], bool | None] = lambda: None
        """Returns whether this attempt has loaded the state of an earlier one, or None if that is unknown."""
        self.early_passes = 0
        """The script's backward passes before zrun counted any step, as when it has no torch optimizer."""
        self.pass_listeners: list[Callable[[int], None]] = []
        """Called with the number of each such pass."""
        self.has_save_to_pass = False
        """The script has saved before any step, and a restart would get `restart.args` for that save."""
        self.is_library_loop = False
        """zrun follows the loop as a plain one, but it is a library's, to which the user cannot add a Session."""
        self.has_split_stream = False
        """The data is a stream that continues at the right sample only with the same number of ranks."""
        self.global_batches: list[int] = []
        """The old and the new global batch size, if the attempt has resumed with another one."""
        self._stop_reasons: dict[str, str] = {}
        """By the code of a risk, why zrun would end an automatic restart for it."""
        self._rank = rank
        self._reported: tuple[object, ...] = ()

    @property
    def has_early_passes(self) -> bool:
        return self.early_passes > 0

    def note_reread(self, seconds: float) -> None:
        """Note for how long a resume would read data again. Only a change of over 25 % is reported."""
        rounded = round(seconds) if seconds >= _NOTABLE_REREAD_S else 0
        # The coordinator journals each report, so a slowly growing time must not cause one in every step.
        if abs(rounded - self.reread_s) > self.reread_s / 4:
            self.reread_s = rounded
            self.is_due = True

    def note_missing(self, names: list[str]) -> None:
        """Note the attributes of the datasets that a resume would not restore."""
        if names[:_MAX_NAMES] != self.missing:
            self.missing = names[:_MAX_NAMES]
            self.is_due = True

    @property
    def stop_reason(self) -> str:
        """Why zrun would end an automatic restart, if that is known."""
        return next(filter(None, self._stop_reasons.values()), "")

    def note_stop(self, risk: str, reason: str) -> None:
        """Note why a restart would have this risk, or with "" that it no longer would. Only a fatal one is reported."""
        if self._rank.is_fatal_at_restart(risk) and reason != self._stop_reasons.get(risk, ""):
            self._stop_reasons = self._stop_reasons | {risk: reason}  # another thread may be reading them
            self.is_due = True

    def report_no_optimizer(self) -> None:
        """Say that zrun neither counts nor saves this loop's work. A step that does come corrects that."""
        self.report((), "no-optimizer")
        self.is_due = True

    def report(self, savers: Sequence[Saver], loop: str) -> None:
        """Send the facts if they have changed. Protection in wire/report.py explains the values.

        `loop` is "session", "framework", "plain" or "no-optimizer". A plain loop that zrun could not capture is
        reported by the reason: it runs in "spawned" processes, or inside a "generator".
        """
        self.is_due = False
        if self._rank.rank != 0:
            return

        # The first saver decides: it writes either zrun's own state, or the program's checkpoint.
        saver = ""
        if savers:
            saver = "zrun" if savers[0].saves_state else "program"
        if loop == "plain" and self.is_library_loop and not savers:
            loop = "framework"
        # This process was started by the script, or is the script and has formed a group with other processes.
        elif loop == "plain" and (self._rank.is_spawned_worker or self._rank.has_own_peers):
            loop = "spawned"
        elif loop == "plain" and _is_in_generator():
            loop = "generator"

        has_loaded = self.has_loaded()
        has_save_to_pass = self.has_save_to_pass and loop == "no-optimizer"
        facts = (
            saver,
            loop,
            has_loaded,
            has_save_to_pass,
            self.has_split_stream,
            self.global_batches,
            self.reread_s,
            self.missing,
            self.stop_reason,
        )
        if facts != self._reported:
            self._reported = facts
            fields: RankEventFields = {"saver": saver, "loop": loop, "has_loaded": has_loaded}
            if has_save_to_pass:
                fields["has_save_to_pass"] = True
            if self.has_split_stream:
                fields["ranks"] = self._rank.world_size
            if self.global_batches:
                fields["global_batches"] = self.global_batches
            if self.reread_s:
                fields["reread_s"] = self.reread_s
            if self.missing:
                fields["missing"] = self.missing
            if self.stop_reason:
                fields["stop_reason"] = self.stop_reason
            self._rank.note(RankEventKind.PROTECTION, **fields)


def _is_in_generator() -> bool:
    """Whether the caller runs inside a generator, other than one of zrun's hooks."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    generators = (frame for frame in frames if frame.f_code.co_flags & inspect.CO_GENERATOR)
    return any(not str(frame.f_globals.get("__name__")).startswith("zrun.") for frame in generators)
