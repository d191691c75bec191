"""The ledger's record of a script's Ultralytics trainings, and the key by which a restart recognizes each of them.

Rank 0 appends these events, each with the training's `key`:

    ultralytics-began       it will save to `last`. `found` is the digest of the file that was there, if any.
                            `has_twin` says that the process has made an equal call before.
    ultralytics-saving      it is about to overwrite that file. `is_final` says that no epoch will follow.
    ultralytics-saved       it has done so, and the file has this `digest`
    ultralytics-returned    its final validation is over

A training that zrun resumes has no second `began`. Release 0.10.0 numbered equal calls in their keys, as in `KEY-2`.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.script_saves.ledger import Entry, Ledger

BEGAN: Final = "ultralytics-began"
SAVING: Final = "ultralytics-saving"
SAVED: Final = "ultralytics-saved"
RETURNED: Final = "ultralytics-returned"


@dataclass(frozen=True, slots=True)
class Call:
    """One call of the library's `train`, as the job has last run it."""

    last: Path
    """Its `weights/last.pt`."""
    found: dict[str, str] | None
    former_folders: tuple[Path, ...] = ()
    """Where the job has run it before."""
    digest: dict[str, str] | None = None
    """That of its newest complete save."""
    is_saved_final: bool = False
    is_saving: bool = False
    """A later save has begun, and may or may not have replaced the file."""
    is_saving_final: bool = False
    has_returned: bool = False
    has_twin: bool = False
    """The job has made several calls with this key, so nothing tells which of them a restart is making."""

    @property
    def folder(self) -> Path:
        return self.last.parents[1]

    @property
    def all_folders(self) -> tuple[Path, ...]:
        return (*self.former_folders, self.folder)

    @property
    def has_saved(self) -> bool:
        return self.digest is not None or self.is_saving


def replay_calls(entries: Iterable[Entry]) -> dict[str, Call]:
    """Return the calls by their keys. The one that was active last comes last."""
    calls: dict[str, Call] = {}
    for entry in entries:
        event = entry["event"]
        if event not in (BEGAN, SAVING, SAVED, RETURNED):
            continue
        key, _, number = entry["key"].partition("-")
        call = calls.pop(key, None)
        if event == BEGAN:
            has_twin = entry.get("has_twin") or number not in ("", "1") or (call is not None and call.has_twin)
            call = Call(Path(entry["last"]), entry["found"], call.all_folders if call else (), has_twin=has_twin)
        elif call is None:  # a full disk has cut off the first entry
            continue
        elif event == SAVING:
            call = replace(call, is_saving=True, is_saving_final=entry["is_final"])
        elif event == SAVED:
            call = replace(call, digest=entry["digest"], is_saved_final=call.is_saving_final, is_saving=False)
        else:
            call = replace(call, has_returned=True)
        calls[key] = call
    return calls


def read_calls(run: RunFolder, description: str) -> list[Call]:
    """Return a run's calls that have this description. Those of another user's run may be unreadable."""
    try:
        # Reading covers all nodes. The node, attempt and rank matter only for writing.
        entries = Ledger(run.node(""), attempt=0, rank=0).read()
    except PermissionError:
        return []
    return [call for key, call in replay_calls(entries).items() if key == description]


def describe_call(
    trainer_class: type, arguments: Mapping[str, Any], earlier_folders: Mapping[str, Iterable[Path]] | None = None
) -> str:
    """Return a digest of what a trainer was asked to do. Raises OSError.

    The dataset's description counts with its content, because a script may rewrite it for each fold.

    `earlier_folders` has, by their keys, all folders of the script's earlier trainings, which a restart repeats in new
    ones. A second stage that starts from the first one's `best.pt` is the same call, whichever of those it names.
    """
    text = json.dumps([trainer_class.__qualname__, dict(arguments)], sort_keys=True, default=str)
    for key, folders in (earlier_folders or {}).items():
        for folder in folders:
            text = text.replace(json.dumps(f"{folder}/")[:-1], f'"<training {key}>/')
    digest = hashlib.sha256(text.encode())

    data = Path(str(arguments.get("data")))
    if data.suffix in (".yaml", ".yml") and reads.is_file(data):
        digest.update(data.read_bytes())
    return digest.hexdigest()[:16]
