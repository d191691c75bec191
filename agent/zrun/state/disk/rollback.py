"""Prepares a checkpoint directory for `zrun resume --step`. Runs on rank 0 only."""

import secrets

from zrun.core.checkpoint.manifest import CONTROL, folder_name, scan
from zrun.core.error_codes import ErrorCode
from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath


def move_later_aside(directory: StoragePath, job: str, step: int) -> StoragePath | None:
    """Move the job's checkpoints after `step` to a directory of their own, and return it if there were any.

    In place, they would be pruned or overwritten, and a mistyped step would cost the run. Raises OSError, or
    CheckpointError without moving anything if the job has no complete checkpoint of `step`.
    """
    own = [one for one in scan(directory, tensors=False) if one.manifest is None or one.manifest.job == job]
    if not any(one.step == step and one.state == "complete" for one in own):
        raise CheckpointError(
            f"{directory} has no complete checkpoint of step {step}",
            hint="choose another with `zrun resume --step`",
            code=ErrorCode.CHECKPOINT_UNUSABLE,
        )
    later = [one.path for one in own if one.step > step]
    target = directory / CONTROL / f"after-{folder_name(step)}.{secrets.token_hex(3)}"
    for path in later:
        get_storage(directory).move(path, target / path.name)
    return target if later else None
