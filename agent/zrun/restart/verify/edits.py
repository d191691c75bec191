"""Knows whether an automatic restart runs edited files, and ends one that turns out to be another training.

People edit their files for the next experiment while a job runs. An edit alone is only reported, because most are
harmless. Three checks look for evidence of another training: first_repeat.py, resume/run_check.py and
script_saves/foreign_files.py.

An edit is *accepted* once the user has started the job with it, or has allowed it with `--allow-changed code`.
"""

import os
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

from zrun.core import env
from zrun.core.diagnosis.risks import EDITED_TRAINING
from zrun.core.strings.commands import quote_command
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves.history import SaveId
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.verify.results import end_job
from zrun.watch.rank.context import RankContext

STARTED: Final = "started"
"""A ledger event of each node's first rank: the attempt began at the Unix time `at`, with these files `edited`."""
_HINT: Final = "undo the edit, unless it is meant for this job too; then run {resume}"


class Edits:
    """Reads the edits from the ledger, where later attempts and the node's other processes find them too."""

    def __init__(self, rank: RankContext) -> None:
        self.verified_resume: tuple[SaveId, float] | None = None
        """The save whose weights this process was found to have loaded, and the Unix time of that check."""
        self._rank = rank
        self._starts: list[Entry] = []

    def record_start(self, edited: Sequence[str]) -> None:
        self.record(STARTED, at=time.time(), edited=list(edited))

    def record(self, event: str, **fields: Any) -> None:
        if (ledger := self._open_ledger()) is not None:
            ledger.append(event, **fields)

    def read_ledger(self) -> list[Entry]:
        """Return no entries after an error, so that the restart goes on as if nothing was edited."""
        ledger = self._open_ledger()
        try:
            return [] if ledger is None else ledger.read()
        except OSError:
            return []

    def _open_ledger(self) -> Ledger | None:
        """Return the ledger without the listeners of the script's saves. A task of srun changes it when it joins."""
        folder = env.get(env.ATTEMPT_DIR)
        return Ledger(Path(folder).parent, self._rank.attempt, self._rank.rank) if folder else None

    @property
    def is_automatic_restart(self) -> bool:
        return 0 < self._rank.settings.requested_attempt < self._rank.attempt

    def any_since(self, attempt: int) -> bool:
        """Whether a file was edited after `attempt` had begun, be that edit accepted or not."""
        return bool(self._files_since(attempt))

    def unaccepted(self) -> list[str]:
        """Return the files that this attempt runs with an edit which is not accepted."""
        settings = self._rank.settings
        if not self.is_automatic_restart or "code" in settings.allow_changed:
            return []
        return self._files_since(settings.requested_attempt)

    def spell_any(self, names: Collection[str]) -> bool:
        """Whether a file with an edit that is not accepted contains one of the names."""
        for file in self.unaccepted():
            with suppress(OSError):
                content = Path(file).read_bytes()
                if any(os.fsencode(name) in content for name in names):
                    return True
        return False

    def are_unaccepted_since(self, attempt: int) -> bool:
        """Whether files were edited since `attempt`, and no accepted edit can explain a difference from it."""
        if not self.unaccepted():
            return False
        requested = self._rank.settings.requested_attempt
        edited_attempts = [start["attempt"] for start in self._read_starts() if start["edited"]]
        first_edited = min((number for number in edited_attempts if number > attempt), default=0)
        return first_edited > requested

    def end_job(self, evidence: str) -> NoReturn:
        what = f"{format_list(self.unaccepted(), 3)} changed while the job ran, and {evidence}"
        end_job(self._rank, EDITED_TRAINING, what, _HINT.format(resume=quote_command("resume", env.get(env.JOB))))

    def _files_since(self, attempt: int) -> list[str]:
        return sorted({file for start in self._read_starts() if start["attempt"] > attempt for file in start["edited"]})

    def _read_starts(self) -> list[Entry]:
        # The node's first rank may not have written this attempt's entry yet.
        if not any(start["attempt"] == self._rank.attempt for start in self._starts):
            self._starts = [entry for entry in self.read_ledger() if entry["event"] == STARTED]
        return self._starts


def edits_of(rank: RankContext) -> Edits:
    return rank.part(Edits)
