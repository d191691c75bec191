"""The data and the error that the four loops share. The command line is WHERE WHO WHEN, as in cells.py."""

import os
import sys
from pathlib import Path

import torch

EPOCHS = 2
EPOCH_STEPS = 5
BATCH = 4
WIDTH = 8
RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
WHERE, WHO, WHEN = sys.argv[1:4]

POSITIONS = {"first_step": 1, "later_step": 3, "last_batch": EPOCH_STEPS}
BAD_SAMPLE = Path("bad-sample")


def training_set():
    return make_samples(RANKS * (EPOCH_STEPS * BATCH - BATCH // 2))


def evaluation_set():
    return make_samples(RANKS * BATCH)


def make_samples(count):
    points = torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(count))
    return [{"points": points[index], "labels": index} for index in range(count)]


def reach_step(epoch, position, samples):
    """Call this in the forward pass. `epoch` counts from 0, and the `position` in it from 1."""
    if WHERE not in POSITIONS:
        return

    is_there = position == POSITIONS[WHERE]
    if WHEN == "always" and WHERE != "last_batch":
        is_there = epoch > 0 or position >= POSITIONS[WHERE]

    if is_there or BAD_SAMPLE.exists():
        reach(WHERE, epoch, samples)


def reach(place, epoch=0, samples=None):
    if place == WHERE and is_due(epoch, samples):
        raise ValueError("the table's error")


def is_due(epoch, samples):
    if BAD_SAMPLE.exists():
        return BAD_SAMPLE.read_text() in map(str, samples.tolist())

    if WHO == "one_rank" and RANK == 0:
        return False

    if WHEN == "on_sample":
        BAD_SAMPLE.write_text(str(samples[0].item()))
        return True

    if WHEN == "once":
        return is_first_attempt_in("job")

    if WHEN == "each_epoch":
        return is_first_attempt_in(f"epoch-{epoch}")

    return True


def is_first_attempt_in(period):
    """The ranks share their marks, because one of them may be ended before it gets here."""
    mark = Path(f"reached-{period}-{os.environ['ZRUN_ATTEMPT']}")
    mark.touch()
    return list(Path().glob(f"reached-{period}-*")) == [mark]


class SavedPart:
    """Reaches the place `save` inside `torch.save`."""

    def __init__(self, epoch):
        self.epoch = epoch

    def __reduce__(self):
        reach("save", self.epoch)
        return set, ()
