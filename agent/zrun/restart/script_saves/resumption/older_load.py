"""Notices that a restarted script has loaded an older checkpoint than its newest complete one.

That is typical of a job that was once resumed by hand. Its settings name the checkpoint of step 60, so a later restart
returns to that one, although the job has saved step 90 since. zrun reports this, and preserves the newer files.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from zrun.core import env
from zrun.core.diagnosis.risks import OLDER_CHECKPOINT
from zrun.core.resume_advice import advise_on_older_load
from zrun.core.states import FaultClass
from zrun.formats.script_saves.history import SavedFile, SaveId
from zrun.formats.script_saves.saves import Save, named_best, pattern
from zrun.restart.script_saves import latest
from zrun.restart.script_saves.handover import Handover
from zrun.restart.script_saves.latest import Checkpoint
from zrun.restart.script_saves.resumption.evidence import ResumeEvidence
from zrun.watch.rank.context import RankContext


def find_newer(saves: Sequence[Save], loaded: SaveId, path: Path, *, follows_fault: bool) -> Checkpoint | None:
    """Return the newest complete save, if it is newer than the `loaded` one, of which `path` is a file."""

    def is_alternative(save: Save) -> bool:
        # A fault may have come before the script marked its last save as complete, as in a file named `latest`.
        if follows_fault and not save.finished:
            return False
        if all(any(named_best(file)) for file in save.state_files):
            return False
        # One attempt may write two series, such as `last.pt` and its best epochs, and resume from only one of them.
        return save.id.attempt > loaded.attempt or pattern(path) in map(pattern, save.state_files)

    newer = [save for save in saves if save.id.attempt >= loaded.attempt and save.id.step > loaded.step]
    alternatives = list(filter(is_alternative, newer))
    if not alternatives:
        return None
    # The older saves show what a complete one holds, so that an export does not count.
    newest = latest.newest_complete([save for save in saves if save not in newer or save in alternatives])
    is_alternative_newest = newest is not None and (newest.attempt, newest.step) in [save.id for save in alternatives]
    return newest if is_alternative_newest else None


class OlderLoad:
    """Compares the furthest save that any rank has read with the saves of the earlier attempts."""

    def __init__(self, rank: RankContext, handover: Handover, evidence: ResumeEvidence) -> None:
        self._rank = rank
        self._handover = handover
        self._evidence = evidence
        self._loaded: SaveId | None = None
        self._loaded_path = Path()
        self._newer: Checkpoint | None = None
        """The checkpoint that the script has passed over. It stays here if the script deletes it."""
        self._is_settled = False

    @cached_property
    def _is_scripts_choice(self) -> bool:
        """False if zrun chooses the state to resume from, or cannot tell the saves of several trainings apart."""
        handover = self._handover
        return not (handover.uses_framework() or handover.is_withheld or handover.has_mixed_saves)

    def _compare(self) -> None:
        read = self._evidence.furthest_read() if self._is_scripts_choice else None
        if read is None or read[0] == self._loaded:
            return
        self._loaded, self._loaded_path = read
        self._newer = None
        cause = env.get(env.RESTART_CAUSE)
        follows_fault = cause.startswith("incident") and not cause.endswith(FaultClass.PREEMPTION)
        with suppress(OSError):  # an error of the storage is no reason to doubt the script's choice
            self._newer = find_newer(self._handover.earlier_saves, *read, follows_fault=follows_fault)

    def has_passed_over(self, file: SavedFile) -> bool:
        """Return whether the script has loaded an older checkpoint than its newest, and than this file."""
        if self._loaded is not None and file.step <= self._loaded.step:
            return False
        if not self._is_settled:  # the script may delete a file in its set-up
            self._compare()
        return self._loaded is not None and self._newer is not None and file.step > self._loaded.step

    def report(self) -> None:
        """Call once the script has finished loading. Raises ResumeRiskError under `checkpoint.strict`."""
        if self._is_settled:
            return
        self._compare()
        self._is_settled = True
        if self._loaded is None or self._newer is None:
            return
        loaded = self._handover.name_checkpoint_of(self._loaded_path)
        settings = self._rank.settings
        advice = advise_on_older_load(
            self._newer.path, has_restart_args=bool(settings.restart_args), is_command=settings.torchrun_form
        )
        self._rank.report_risk(
            OLDER_CHECKPOINT,
            f"a restart loaded {loaded} of step {self._loaded.step}, although the job had saved step "
            f"{self._newer.step} in {self._newer.path}",
            f"{advice} The newer checkpoints are kept in {self._handover.backup_dir} before they are overwritten or "
            "deleted. If you meant to go back, move them out of the script's output folder.",
        )
