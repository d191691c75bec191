"""What the rules need of the tracker, which imports this package."""

from contextlib import AbstractContextManager
from typing import Protocol

from zrun.formats.script_saves.history import Files
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.earlier_output.output import EarlierOutput
from zrun.restart.script_saves.handover import Handover
from zrun.restart.script_saves.keeping.backups import Backups
from zrun.restart.script_saves.keeping.session_saves import SessionSaves
from zrun.restart.script_saves.recording.recorder import SaveRecorder
from zrun.restart.script_saves.resumption.shell import Resumption
from zrun.watch.rank.context import RankContext


class TrackerParts(Protocol):
    """`Tracker` in ../tracker.py describes each."""

    rank: RankContext
    ledger: Ledger
    entries: list[Entry]
    has_job_stepped: bool
    earlier_files: Files
    backups: Backups
    handover: Handover
    earlier_output_handler: EarlierOutput
    resumption: Resumption
    recorder: SaveRecorder
    session_saves: SessionSaves

    def paused(self) -> AbstractContextManager[None]: ...
