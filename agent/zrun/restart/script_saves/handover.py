"""Hands a restarted script its own checkpoint, through `restart.args` or its resume option.

The `entries` of the ledger tell which checkpoints the earlier attempts have written. An *export* is a save without the
optimizer's state.
"""

import shlex
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.diagnosis.risks import OUTSIDE_RANKS
from zrun.core.host.file_system import is_network
from zrun.core.ipc.events import has_spawned_group
from zrun.core.resume_advice import advise_on_unused_save
from zrun.core.storage import reads
from zrun.formats.script_saves import history, saves
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.formats.script_saves.separate_saves import narrow_to_checkpoint
from zrun.formats.script_saves.ultralytics_calls import replay_calls
from zrun.restart.script_saves import cut_off_saves, latest, overwrites
from zrun.restart.script_saves.latest import Checkpoint
from zrun.restart.script_saves.options import resume_names
from zrun.restart.script_saves.options.trial import OPTION_GIVEN_UP, OptionTrial
from zrun.restart.script_saves.save_names import names_of
from zrun.watch.rank.context import RankContext


@dataclass(frozen=True, slots=True)
class Option:
    """The script's own resume option."""

    name: str
    is_set: bool
    """The user or a default has turned it on, so zrun leaves it alone."""


class Handover:
    """Chooses the checkpoint to pass, remembers what was passed, and advises the user if the script does not resume.

    Every rank decides for itself, from the ledger of the earlier attempts and from the files.

    The ranks agree because they see the same. So with several nodes, zrun acts on its own only if they share the run
    directory and the checkpoint. Frameworks and Session choose their checkpoints elsewhere.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, entries: list[Entry], backup_dir: Path) -> None:
        self.passed_checkpoint: Checkpoint | None = None
        """The checkpoint that zrun has told the script to resume from."""
        self._rank = rank
        self._ledger = ledger
        self._entries = entries
        self.backup_dir = backup_dir
        self.is_withheld = False
        """zrun is going to restore the script's loop, so its set-up must run as in the first attempt."""
        self.has_lost_checkpoint = False
        """A fault has destroyed the only checkpoint, so the script is right to start over."""
        self.cut_off_files: set[Path] = set()
        """The files of a cut-off save, which zrun has moved out of the script's sight."""

        self.option: Option | None = None
        self.is_option_known = False
        """An integration fills in the option, so zrun does not search the script's parser for one."""
        self.suggested_restart_args = ""
        """What `restart.args` might be, if the script's options tell."""
        self.trial = OptionTrial(rank, ledger, entries)
        """Chooses this attempt's value for the option, and judges whether the script has accepted it."""

    # The earlier attempts' saves

    @cached_property
    def earlier_saves(self) -> list[saves.Save]:
        return replay_saves(self._entries)

    @cached_property
    def newest(self) -> Checkpoint | None:
        """The newest complete checkpoint of the earlier attempts."""
        return reads.read_or_fail_attempt("the script's checkpoint", lambda: latest.newest_complete(self.earlier_saves))

    def is_shared(self, attempt: int, path: Path | None = None, entries: list[Entry] | None = None) -> bool:
        """Return whether all nodes see the same ledger of that attempt, and the same `path`.

        For the current attempt, pass the `entries` that the ledger has now.
        """
        node_count = int(env.of_rank("GROUP_WORLD_SIZE") or 1)
        if node_count == 1:
            return True

        # If all ranks have written to this ledger, its file system is shared. The path is then shared too if it is on
        # that one, or on another network file system. It may not exist, so its nearest existing parent is examined.
        folder = next(parent for parent in (path or self.backup_dir).parents if reads.exists(parent))
        is_on_ledgers_disk = folder.stat().st_dev == self._ledger.node_dir.stat().st_dev
        return history.sees_all_ranks(entries or self._entries, attempt) and (is_on_ledgers_disk or is_network(folder))

    @property
    def has_mixed_saves(self) -> bool:
        """Whether the saves of earlier attempts belong to several trainings, which zrun cannot tell apart."""
        return history.has_concurrent_groups(self._entries)

    @property
    def has_outside_ranks(self) -> bool:
        """Whether the script trains with ranks of another job, which would not be passed the same checkpoint."""
        return self._rank.settings.has_outside_ranks or self._rank.has_risk(OUTSIDE_RANKS)

    def _is_left_to_others(self) -> bool:
        """Whether to pass nothing, because zrun has its own checkpoint, a framework trains, or the saves are mixed."""
        return self._rank.settings.committed is not None or self.uses_framework() or self.has_mixed_saves

    def uses_framework(self) -> bool:
        """Whether an earlier attempt trained with Trainer or Lightning, which zrun resumes without an option."""
        return any(entry["event"] == "training" for entry in self._entries)

    def set_aside_unfinished(self) -> None:
        """Move the last save out of the script's sight if it was cut off.

        Call before the script starts, which may take the newest name for the newest complete checkpoint.
        """
        if self._is_left_to_others() or not self.earlier_saves:
            return

        save = self.earlier_saves[-1]
        if defect := cut_off_saves.find_defect(save, self.earlier_saves):
            # If the save has a complete checkpoint, and only further files were cut off, that checkpoint stays.
            self._set_aside(cut_off_saves.without_whole_checkpoint(save, self.earlier_saves), defect)

    def set_aside_last_save(self, defect: str) -> None:
        """Move the last save out of the script's sight, because an integration knows that it was cut off."""
        if not self._is_left_to_others():
            self._set_aside(self.earlier_saves[-1], defect)
            if self.newest is not None and not reads.exists(Path(self.newest.path)):
                del self.newest  # that save had been cached

    def _set_aside(self, cut_off_part: saves.Save, defect: str) -> None:
        save = self.earlier_saves[-1]
        # Leave the save alone unless all nodes share its folder: a file that seems missing may be on another node.
        first_path = min(save.created_paths, default=None)  # a folder sorts before its files
        if not self.is_shared(save.id.attempt, first_path):
            return

        self.cut_off_files.update(cut_off_part.files)
        if moved := cut_off_saves.set_aside(cut_off_part, self.backup_dir):
            self._rank.warn(
                f"the save after step {save.id.step} was cut off and {defect}. It is now in {moved[0].parent}"
            )

    def report_destroyed_files(self) -> list[Path]:
        """Report and return the files that the last save was overwriting when it was cut off."""
        if self._is_left_to_others() or not self.earlier_saves:
            return []
        destroyed = overwrites.find_destroyed_files(self.earlier_saves[-1])
        if destroyed:
            newest = latest.newest_complete(self.earlier_saves)
            self.has_lost_checkpoint = newest is None
            has_other = newest is not None and not newest.is_export
            is_of_library = bool(replay_calls(self._entries))
            overwrites.report_destroyed(
                self._rank, self.earlier_saves[-1], destroyed[0], has_other=has_other, is_of_library=is_of_library
            )
        return destroyed

    # The script's resume option

    @property
    def option_to_fill(self) -> Option | None:
        """The option that a restart would get from zrun with a save of this attempt, even with an export."""
        if self.option is None or self.option.is_set or self._rank.settings.restart_args:
            return None
        has_given_up = any(entry["event"] == OPTION_GIVEN_UP for entry in self._entries)
        return None if has_given_up or self.describe_restart() is None else self.option

    def checkpoint_for_option(self) -> Checkpoint | None:
        """Return the checkpoint to pass through the script's resume option, or None to leave that option alone."""
        if self._is_left_to_others() or self.has_outside_ranks:
            return None
        if self.is_withheld:  # zrun restores the loop itself
            return None
        if self._is_export_refused() or self._is_first_save_refused():  # earlier attempts have passed it in vain
            return None
        return self.newest

    def _is_export_refused(self) -> bool:
        """Whether the newest save is an export, and the script has accepted none of zrun's values for one."""
        is_export = self.newest is not None and self.newest.is_export
        return is_export and any(entry["event"] == OPTION_GIVEN_UP for entry in self._entries)

    def _is_first_save_refused(self) -> bool:
        """Whether the newest save may be cut off, and the script has failed to resume from it."""
        newest = self.newest
        if newest is None or not newest.may_be_cut_off:
            return False
        return any(entry["event"] == OPTION_GIVEN_UP and entry["attempt"] > newest.attempt for entry in self._entries)

    def name_checkpoint_of(self, file: Path) -> Path:
        """Return the folder that stands for the checkpoint with this file, or the file if it is one by itself."""
        save = next((save for save in reversed(self.earlier_saves) if file in save.state_files), None)
        if save is None or self.uses_framework():
            return file
        with suppress(OSError):  # the script may have deleted the folder
            names = names_of(narrow_to_checkpoint(save, self.earlier_saves), self.earlier_saves)
            if reads.is_folder(names.path) or names.file is not None:
                return names.path
            return names.folder  # the save is split among files, in a folder that has other things too
        return file

    def note_option_filled(self, arguments: str, checkpoint: Checkpoint) -> None:
        """Note that the script's resume option now has `arguments`, which stand for `checkpoint`."""
        self.trial.begin(arguments, checkpoint)
        self.passed_checkpoint = checkpoint

    # Advice for the user

    def describe_restart(self) -> str | None:
        """Say how a restart will make the script load its checkpoint, or return None if zrun knows no way."""
        settings = self._rank.settings
        if self.option is not None and self.option.is_set:
            return f"through the {self.option.name} that it is given"
        if settings.resume == "never" or self.has_outside_ranks:
            return None

        # `restart.args` needs a checkpoint only if it has a placeholder such as {checkpoint}. An option always does.
        arguments = settings.restart_args
        needs_checkpoint = any(map(latest.PLACEHOLDER.search, arguments)) if arguments else self.option is not None
        # If the script runs several trainings at once, zrun cannot tell whose checkpoint to pass.
        if needs_checkpoint and has_spawned_group() and history.has_concurrent_groups(self._ledger.read()):
            return None
        if arguments:
            return f"by adding {shlex.join(arguments)}"
        return None if self.option is None else f"by setting its {self.option.name}"

    @property
    def advice(self) -> str:
        """What the user can do about a script that has not resumed."""
        if self._rank.settings.resume == "never":
            return "zrun passes the script no checkpoint, because checkpoint.resume is never."
        if self.has_outside_ranks:
            return "zrun passes the script no checkpoint, because its process group has ranks outside this job."
        is_command = self._rank.settings.torchrun_form
        if self._rank.settings.restart_args:
            return advise_on_unused_save("", "", "", has_restart_args=True, is_command=is_command)
        if self.uses_framework():
            return (
                "zrun resumes Trainer and Lightning by itself, but could not use this checkpoint. "
                "If the script trains several times, give each training its own output directory or logger name."
            )
        if self._is_first_save_refused():
            return "That save may have been cut off, and the script has failed to resume from it."

        is_export = self.newest is not None and self.newest.is_export
        # Asking for arguments is of no use if the script has refused the export, or shows no option that might load it.
        if self._is_export_refused() or (is_export and not self.suggested_restart_args):
            return "That save holds no optimizer state. Have the script save and load all that it needs to resume."
        setting = resume_names.guess_setting()
        checkpoint = self.newest.path if self.newest is not None else ""
        return advise_on_unused_save(
            self.suggested_restart_args, setting, checkpoint, has_restart_args=False, is_command=is_command
        )

    # The script's workers

    def for_worker(self) -> dict[str, Any]:
        """Return what the script's command line has led to, for `adopt` in a process that the script starts."""
        return {
            "passed": self.passed_checkpoint,
            "option": self.option,
            "suggestion": self.suggested_restart_args,
            **self.trial.for_worker(),
        }

    def adopt(self, inherited: dict[str, Any]) -> None:
        self.passed_checkpoint = inherited["passed"]
        self.option = inherited["option"]
        self.suggested_restart_args = inherited["suggestion"]
        self.trial.adopt(inherited, self.passed_checkpoint)
