"""Reads the earlier attempts' `train()` and `fit()` calls from the ledger. Pure.

Each call gets the checkpoints that are still its own. If two trainings have both written out/checkpoint-100, only the
later one can resume from it.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from zrun.formats.script_saves.ledger import Entry
from zrun.restart.resume.call_matching import Call, TrainingRecord


class _PathOwner(NamedTuple):
    """The training that has saved to a path last."""

    training: TrainingRecord
    first_valid_index: int
    """In its `checkpoints`, the path's entries before this index are superseded by a later save."""


def read_training_records(entries: Sequence[Entry], rank: int) -> list[TrainingRecord]:
    """Return the trainings in which `rank` was the framework's rank 0, from these events of the ledger:

    training, trained   a call has begun, or has returned
    settings            its optimizers have these settings
    saving, saved       the write of a checkpoint has begun, or has ended
    rolled-back         the job has gone back to an earlier step, so the checkpoints so far no longer count
    """
    trainings: dict[str, TrainingRecord] = {}
    owners: dict[str, _PathOwner] = {}
    for entry in entries:
        if entry["event"] == "training" and entry["rank"] == rank:
            call = Call(**entry["call"])
            # A restarted script makes the same call again, under the same id. Its newest arguments count.
            if entry["id"] not in trainings:
                trainings[entry["id"]] = TrainingRecord(entry["id"], call, started_from=call.requested)
            trainings[entry["id"]].call = call
            trainings[entry["id"]].attempt = entry["attempt"]
            trainings[entry["id"]].settings |= call.settings
        elif (training := trainings.get(entry.get("id", ""))) is None:
            continue  # the entry is about no training, or about one that another rank leads
        elif entry["event"] == "settings":
            training.settings |= entry["settings"]
        elif entry["event"] == "trained":
            training.finished = True
        elif entry["event"] == "rolled-back":
            training.finished = False
            training.checkpoints = []
            owners = {path: owner for path, owner in owners.items() if owner.training is not training}
        elif entry["event"] in {"saving", "saved"}:
            _add_checkpoint(training, entry, owners)

    for training in trainings.values():
        training.checkpoints = list(_valid_checkpoints(training, owners))
    return list(trainings.values())


def _add_checkpoint(training: TrainingRecord, entry: Entry, owners: dict[str, _PathOwner]) -> None:
    """Add a begun or finished write to the training, and make that the owner of the path."""
    path = entry["path"]
    if entry["event"] == "saved":
        # A finished write supersedes all earlier entries for this path.
        owners[path] = _PathOwner(training, first_valid_index=len(training.checkpoints))
    elif path not in owners or owners[path].training is not training:
        # A write that has only begun takes the path from another training, but supersedes none of our entries.
        owners[path] = _PathOwner(training, first_valid_index=0)
    training.checkpoints.append(entry)


def _valid_checkpoints(training: TrainingRecord, owners: dict[str, _PathOwner]) -> Iterator[Entry]:
    for index, entry in enumerate(training.checkpoints):
        owner = owners.get(entry["path"])
        if owner is not None and owner.training is training and index >= owner.first_valid_index:
            yield entry
