"""Looks after the checkpoints of a `Resumable`: chooses the one to load, names new ones and deletes old ones.

Each is a folder such as `checkpoints/step-000500`. Its *seal* is a file with its checksums and the id of its job. A
folder without a seal is an interrupted save.
"""

import re
import shutil
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError
from zrun.core.storage import reads
from zrun.formats.checkpoint import seal
from zrun.formats.checkpoint.added_files import describe_added
from zrun.formats.checkpoint.deletion import SavedState, Successor, find_reason_to_keep
from zrun.restart.resume.chooser import CheckpointList, Selection, list_steps, rename_skipped, seal_of
from zrun.state.resume.sealed_checkpoints import SealedCheckpoints

_FOLDER_NAME: Final = re.compile(r"step-(\d{6,})")
_START_OVER_HINT: Final = "start over with --fresh, or use another folder"


class StepFolders:
    """The checkpoints in `root`, of which this job keeps its newest `keep`. Call the methods on every rank."""

    def __init__(self, root: Path, keep: int, accelerator: Any, sealed: SealedCheckpoints) -> None:
        self.root = root
        self._keep = keep
        self._accelerator = accelerator
        self._sealed = sealed
        self._spared: set[Path] = set()
        """The old checkpoints for which the user has been told why they stay."""

    def is_writer(self) -> bool:
        """Return whether this rank manages the checkpoint's folder."""
        accelerator = self._accelerator
        per_node = getattr(accelerator.project_configuration, "save_on_each_node", False)
        return bool(accelerator.is_local_main_process if per_node else accelerator.is_main_process)

    def choose(self) -> Selection:
        """Choose the newest complete checkpoint in the folder. The selection has no `path` if there is none."""
        sealed = self._sealed
        settings = sealed.context.settings
        if settings.resume == "never":
            return Selection(None)

        candidates = reads.read_or_fail_attempt(self.root, lambda: list_steps(self.root, _FOLDER_NAME))
        job = env.get(env.JOB)
        source = CheckpointList(candidates, self.root, _START_OVER_HINT)
        # Under zrun, only this job's checkpoints count. Without zrun there is no job, so any in the folder will do.
        of_any_job = None if job else source
        # The `reader` rank verifies every byte, and the others only the files' sizes.
        chosen = sealed.choose(source, of_any_job, _describe_missing_seal, reader=self.is_writer())

        # Do not start from step 0 among another job's checkpoints, unless the user has asked for that with --fresh.
        if chosen.path is None and job and not settings.fresh:
            other_jobs = sealed.consensus.broadcast_from_rank_zero(
                sorted({_job_of(candidate.path) for candidate in candidates} - {""})
            )
            if other_jobs:
                raise CheckpointError(
                    f"{self.root} holds checkpoints of another run, {', '.join(other_jobs)}",
                    _START_OVER_HINT,
                    code=ErrorCode.CHECKPOINT_UNUSABLE,
                )
        return chosen

    def make_way_for(self, step: int) -> Path:
        """Return the folder in which to save `step`, once any earlier save has been moved out of the way."""
        folder = self.root / f"step-{step:06d}"
        if self.is_writer() and reads.exists(folder):
            # This step has been saved before. Rename that folder to `unusable-...`, so that the two saves do not mix.
            rename_skipped(Selection(None, skipped=[{"path": str(folder), "reason": "saved again"}]))
        self._sealed.barrier()
        return folder

    def prune(self) -> None:
        """Delete this job's sealed checkpoints, except for the newest `keep` and those with added files."""
        if not self.is_writer():
            return
        job = env.get(env.JOB) or "local"  # the id in seals that were written without zrun
        own_checkpoints = [
            checkpoint for checkpoint in list_steps(self.root, _FOLDER_NAME) if _job_of(checkpoint.path) == job
        ]
        for checkpoint in own_checkpoints[self._keep :]:
            path = checkpoint.path
            state = SavedState(checkpoint.step, changes=describe_added(_find_added(path)))
            # Ask zrun's rules for deletion whether the newest checkpoint, the successor, makes this one needless.
            reason = find_reason_to_keep(state, Successor(own_checkpoints[0].step))
            if not reason:
                shutil.rmtree(path, ignore_errors=True)
            elif path not in self._spared:
                self._spared.add(path)
                self._sealed.warn(f"{path} is not deleted, because {reason}")


def _describe_missing_seal(_: Path) -> str | None:
    return "it has no checksum file, so the save was interrupted"


def _find_added(checkpoint: Path) -> list[str]:
    """Return the files in a checkpoint that its seal does not list."""
    stored_seal = seal_of(checkpoint)
    known_paths = {seal.seal_path(checkpoint)}
    if stored_seal:
        known_paths.update(checkpoint / file.path for file in stored_seal.files)
    files = (path for path in reads.walk(checkpoint) if reads.is_link(path) or not reads.is_folder(path))
    return sorted(str(path.relative_to(checkpoint)) for path in files if path not in known_paths)


def _job_of(path: Path) -> str:
    """Return the id of the job that wrote a checkpoint, or "" if it has no readable seal."""
    return stored_seal.job if (stored_seal := seal_of(path)) is not None else ""
