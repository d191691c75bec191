"""Recognizes the checkpoints that load only on the number of ranks that wrote them.

These have one file of optimizer state for each rank, and no index of what the files hold. On another number of ranks,
zrun's own state stands in for such a checkpoint, unless that would lose too much training.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_MOST_LOST_S: Final = 3600.0
"""More than two intervals between zrun's timed checkpoints, so that a job which writes them can always shrink."""
_ZERO_PARTITIONS: Final = "*zero_pp_rank_*_optim_states.pt"
_ACCELERATE_PARTITION: Final = "optimizer_0_rank0.bin"


def has_fixed_size(checkpoint: Path) -> bool:
    """Whether this is a checkpoint of DeepSpeed's ZeRO, or one that Accelerate has sharded without DCP."""
    with suppress(OSError, ValueError):
        if reads.exists(checkpoint / _ACCELERATE_PARTITION):
            return True
        if reads.exists(checkpoint / "latest_universal"):  # the user has converted it with DeepSpeed's own tool
            return False
        # DeepSpeed's file `latest` names the folder of its newest save, such as `global_step500`.
        tag_file = checkpoint / "latest"
        folder = checkpoint / tag_file.read_text().strip() if reads.is_file(tag_file) else checkpoint
        return any(reads.glob(folder, _ZERO_PARTITIONS))
    return False


class SizeTerms:
    """Says how many steps a job may give up in order to resume on another number of ranks than a save's.

    The limit is a time, but states are compared by their steps. So `poll` notes an early step of the attempt, and
    `describe` converts the limit at the pace since then.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._early_step = 0
        self._early_step_at = 0.0

    def poll(self, at_boundary: bool) -> None:
        """Note the step and the time at the first call that comes between two steps."""
        if at_boundary and not self._early_step:
            self._early_step = training_of(self._rank).step
            self._early_step_at = time.monotonic()

    def describe(self) -> dict[str, int]:
        """Return the `ranks` of a save of this moment, and its `expendable_steps`: 1,800 if a step takes 2 s."""
        expendable_steps = 0
        steps = training_of(self._rank).step - self._early_step
        if self._early_step and steps > 0:
            expendable_steps = int(_MOST_LOST_S * steps / (time.monotonic() - self._early_step_at))
        return {"ranks": self._rank.world_size, "expendable_steps": expendable_steps}
