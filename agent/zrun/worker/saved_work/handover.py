"""Hands a restarted script its own checkpoint, through `restart.args` or its resume option."""

import re
import shlex
import sys
from functools import cached_property
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.file_system import is_network
from zrun.core.risks import ResumeRiskError
from zrun.worker.rank.context import RankContext
from zrun.worker.saved_work import formats, history, latest, saves
from zrun.worker.saved_work.latest import Checkpoint
from zrun.worker.saved_work.ledger import Entry, Ledger

_NOT_THE_SCRIPTS_FAULT: Final = re.compile(r"gloo|nccl|^Dist\w+Error|connection|timed out|cuda error", re.IGNORECASE)


class Handover:
    """Every rank decides for itself, from the ledger of the earlier attempts and from the files.

    The ranks agree because they see the same. So with several nodes, zrun acts on its own only if they share the run
    directory and the checkpoint. Frameworks and Session choose their checkpoints elsewhere.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, entries: list[Entry], preserved: Path) -> None:
        self.passed: Checkpoint | None = None
        """The checkpoint that zrun has told the script to resume from."""
        self._rank, self._ledger, self._entries, self._preserved = rank, ledger, entries, preserved
        self._suggestion = "--resume {checkpoint}"
        self._filled = ""

    @cached_property
    def _saves(self) -> list[saves.Save]:
        return saves.replay(self._entries)

    @cached_property
    def newest(self) -> Checkpoint | None:
        return latest.newest_complete(self._saves)

    def is_shared(self, attempt: int, path: Path | None = None) -> bool:
        """Return whether all nodes see the same ledger of that attempt, and the same `path`."""
        if int(env.get("GROUP_WORLD_SIZE") or 1) == 1:
            return True
        folder = next(parent for parent in (path or self._preserved).parents if parent.exists())
        beside_run = folder.stat().st_dev == self._ledger.node_dir.stat().st_dev
        return history.sees_all_ranks(self._entries, attempt) and (beside_run or is_network(folder))

    def _is_left_to_others(self) -> bool:
        return self._rank.settings.committed is not None or any(one["event"] == "training" for one in self._entries)

    def set_aside_unfinished(self) -> None:
        """Call before the script starts, which may take the newest name for the newest complete checkpoint."""
        if self._is_left_to_others() or not self._saves:
            return
        save = self._saves[-1]
        lacking = saves.missing(save, self._saves)
        cut = [path.name for path in save.state_files if path.exists() and not formats.is_complete(path)]
        if not (lacking or cut) or not self.is_shared(save.id.attempt, min(save.created, default=None)):
            return
        if moved := latest.set_aside(save, self._preserved):
            defect = f"lacks {lacking}" if lacking else f"has an incomplete {cut[0]}"
            self._rank.warn(
                f"the save after step {save.id.step} was cut off and {defect}. It is now in {moved[0].parent}"
            )

    # The script's resume option

    def checkpoint_for_option(self) -> Checkpoint | None:
        return None if self._is_left_to_others() else self.newest

    def suggest(self, arguments: str) -> None:
        self._suggestion = arguments

    def may_fill(self, checkpoint: Checkpoint) -> bool:
        failed = any(entry["event"] == "option-failed" for entry in self._entries)
        return not failed and self.is_shared(checkpoint.attempt, Path(checkpoint.path))

    def filled(self, arguments: str, checkpoint: Checkpoint) -> None:
        if self._rank.rank == 0 and arguments != self._filled:
            print(f"zrun: restarting with {arguments}, the script's own resume option", file=sys.stderr, flush=True)
        self.passed, self._filled = checkpoint, arguments

    def script_failed(self, error: BaseException) -> None:
        """Call for an error before the first step. The option may be its cause, so it is not filled in again."""
        text = f"{type(error).__name__}: {error}"
        if self._filled and not isinstance(error, ResumeRiskError) and not _NOT_THE_SCRIPTS_FAULT.search(text):
            self._ledger.append("option-failed")
            self._rank.warn(f"the script failed with {self._filled}, so zrun will not pass it again. {self.advice}")

    @property
    def advice(self) -> str:
        if self._rank.settings.restart_args:
            return "Check that restart.args makes the script load its checkpoint."
        setting = "--restart-args=" if self._rank.settings.torchrun_form else "restart.args: "
        return f"Tell zrun how the script resumes, for example with {setting}{shlex.quote(self._suggestion)}."
