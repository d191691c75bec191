"""Lists and validates the `checkpoint-N` directories of a transformers Trainer, without unpickling anything."""

import fnmatch
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from zrun.core.storage import reads
from zrun.formats.script_saves.file_types import is_complete_safetensors
from zrun.restart.resume.chooser import Candidate, list_steps

PREFIX: Final = "checkpoint"
_NAME: Final = re.compile(rf"{PREFIX}-(\d+)")
STATE: Final = "trainer_state.json"
ADAPTER: Final = "adapter_model.safetensors"
LOAD_METHODS: Final = ("_load_from_checkpoint", "_load_optimizer_and_scheduler", "_load_scaler", "_load_callback_state")
"""Trainer's methods that load a part of its checkpoint."""
_UNFINISHED: Final = "checkpoint-is-incomplete.txt"
"""Trainer leaves this file in an unfinished save that SIGTERM triggered."""
# The names under which each part may be saved. DeepSpeed keeps all three parts in its folder `global_stepN`.
_MODEL_FILES: Final = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
    ADAPTER,
    "adapter_model.bin",
    "pytorch_model_fsdp.bin",
    "pytorch_model_fsdp_0",
    "global_step*",
)
_OPTIMIZER_FILES: Final = ("optimizer.pt", "optimizer.bin", "optimizer_*", "global_step*")
_SCHEDULER_FILES: Final = ("scheduler.pt", "global_step*")


def list_checkpoints(output: Path) -> list[Candidate]:
    """List the checkpoints, newest first. Raises UnreadableError if the storage fails, and again on a retry."""
    return reads.read_or_fail_attempt(output, lambda: list_steps(output, _NAME))


def folder_of(args: Any, step: int) -> Path:
    return Path(args.output_dir).absolute() / f"{PREFIX}-{step}"


def to_candidate(folder: Path) -> Candidate:
    """Return the candidate for an explicit path."""
    match = _NAME.fullmatch(folder.name)
    return Candidate(folder, int(match[1]) if match else 0)


def has_only_adapter(folder: Path) -> bool:
    return [name for name in _MODEL_FILES if reads.exists(folder / name)] == [ADAPTER]


def find_defect(folder: Path, world_size: int) -> str | None:
    """Return why a checkpoint is incomplete, or None. This needs none of zrun's checksums. Raises OSError."""
    present_names = [entry.name for entry in reads.list_folder(folder)]
    if _UNFINISHED in present_names:
        return "Trainer marked it as incomplete"

    rng_files = ["rng_state.pth"] if world_size == 1 else [f"rng_state_{rank}.pth" for rank in range(world_size)]
    # The checkpoint needs one file of each group.
    required = [(STATE,), _MODEL_FILES, _OPTIMIZER_FILES, _SCHEDULER_FILES, *((name,) for name in rng_files)]
    for names in required:
        if not any(fnmatch.filter(present_names, name) for name in names):
            return f"{' or '.join(names[:2])} is missing: the save was interrupted or has an unsupported format"
    files = filter(reads.is_file, sorted(reads.walk(folder)))
    return next(filter(None, map(_find_file_defect, files)), None)


def _find_file_defect(file: Path) -> str | None:
    match file.suffix:
        case ".json":
            return _find_json_defect(file)
        case ".safetensors":
            return None if is_complete_safetensors(file) else f"{file.name} is truncated"
        case ".pt" | ".pth" | ".bin":
            return None if reads.is_complete_zip(file) else f"{file.name} is truncated"
        case _:
            return None


def _find_json_defect(file: Path) -> str | None:
    """Return the defect of a JSON file, or None. An index of weights also needs all the files that it names."""
    try:
        value = json.loads(file.read_text())
        if file.name.endswith(".index.json"):
            shards = sorted(set(value["weight_map"].values()))
            absent = [name for name in shards if not reads.exists(file.parent / name)]
            return f"{absent[0]} is missing" if absent else None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        return f"{file.name} cannot be read: {type(error).__name__}: {error}"
    return None


def resume_warnings(args: Any, dataset: Any) -> Iterator[str]:
    """Yield a warning for each setting that prevents an exact resume."""
    if getattr(args, "save_only_model", False):
        yield "save_only_model=True: the checkpoints have no optimizer state, so a restart cannot resume from them"
    if getattr(args, "ignore_data_skip", False):
        yield "ignore_data_skip=True: a resumed epoch restarts at its first batch"
    if getattr(args, "auto_find_batch_size", False):
        yield "auto_find_batch_size=True: a resume is exact only from the batch size that was found"
    if not hasattr(dataset, "__len__"):
        yield "the dataset has no length: without zrun, a resume reads it again from the start, as one epoch"
