"""The last steps of a restore, from a checkpoint or a snapshot alike, once the ranks have loaded its tensors."""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.strings.formatting import format_list
from zrun.formats.checkpoint import start_seed
from zrun.formats.checkpoint.manifest import (
    Manifest,
    without_rank,
)
from zrun.state.components import weight_copies
from zrun.state.components.progress import SESSION_KEY, Progress
from zrun.state.components.train_state import TrainState
from zrun.state.tensors.rank_values import RANKS
from zrun.state.tensors.reader import CheckpointReader, FrozenMissingError
from zrun.state.tensors.small_tensors import decode_with_tensors
from zrun.state.tensors.values import decode
from zrun.watch.rank.consensus import Consensus

_FROZEN: Final = "frozen"
"""The `--allow-changed` key for frozen tensors that a checkpoint omits."""

_NAMES_FOR_USER: Final = {
    "progress": "run.state",
    "data/sampler": "the state of the sampler",
    "extra:trainer-loop": "the loss since the last log line",
    "extra:fit-loop": "the logged metrics",
    "extra:trainer-attributes": "attributes of the trainer, its model or its callbacks",
    "extra:fit-tensors": "attributes of the module or its callbacks",
}
"""How a warning words the keys of zrun's own parts of the state."""
_UNREPORTED_PREFIXES: Final = (
    "rng/",
    "hook/",
    weight_copies.PREFIX,
    "arrival/",
    "extra:trainer-data",
    "extra:fit-data",
    "extra:fit-hooks",
    SESSION_KEY,
)
"""Keys omitted from the warning about per-rank values: rank 0's copy is either never used or always used."""


class Incomplete(NamedTuple):
    """A checkpoint or snapshot that has only the checksums of frozen weights, such as the base model under LoRA."""

    name: str
    """Its name in messages: a checkpoint's path, or a phrase such as `the snapshot of step 40`."""
    manifest: Manifest
    searched_sources_text: str
    """A clause for messages, which says where zrun has looked for the omitted weights."""


def check_frozen(
    consensus: Consensus, allowed: Collection[str], warn: Callable[[str], None], saved: Incomplete, lacking: list[str]
) -> None:
    """Raise FrozenMissingError on every rank if any rank lacks frozen weights that the save omits. Collective.

    `lacking` names the weights for which this rank has found no tensor with the saved checksum. If the user has
    `allowed` that with `--allow-changed frozen`, there is only a warning.

    zrun does not fall back to an older save here. That would need the same frozen weights, and training on from it
    would invalidate this newer save.
    """
    # Each rank contributes a text with its first few names, or "". All ranks then report the first nonempty text.
    texts = consensus.gather_distinct(format_list([name.removeprefix("model/") for name in sorted(set(lacking))], 3))
    names = next((text for text, _rank in texts if text), None)
    if names is None:
        return

    mismatch = "differ from the saved ones"
    # Each checksum covers one shard, so with another world size even equal weights may not match.
    if saved.manifest.world_size != consensus.world_size:
        mismatch += f", or are not sharded as by the {saved.manifest.world_size} ranks that saved"
    text = f"the frozen weights that the script has built {mismatch} ({names})"
    if _FROZEN in allowed:
        warn(f"{saved.name.rpartition('/')[2]}: {text} (allowed)")
        return
    raise FrozenMissingError(
        f"{saved.name} does not fit this job: {text}. It has only their checksums, and {saved.searched_sources_text}",
        hint="give the script the same base model and seed as before, "
        f"or keep the new weights with --allow-changed {_FROZEN}",
        code=ErrorCode.CHECKPOINT_MISMATCH,
        changed_keys=[_FROZEN],
    )


def finish_restore(source: CheckpointReader, train_state: TrainState, warn: Callable[[str], None]) -> Progress:
    """Call once all ranks have loaded. Warns if a new world size replaces per-rank values by rank 0's.

    For example, 4 ranks have each saved their own running loss, and 8 ranks resume: all 8 get that of rank 0.
    """
    for warning in train_state.resume(source):
        warn(warning)
    if not source.same_world and (per_rank_names := _per_rank_names(source.manifest)):
        listed = format_list(per_rank_names, 8)
        warn(f"saved by {source.manifest.world_size} ranks with different values; rank 0's are used: {listed}")
    return read_progress(source.manifest, source)


def read_progress(manifest: Manifest, source: CheckpointReader) -> Progress:
    """Return the training progress stored in a checkpoint."""
    saved = source.values["progress"]
    return Progress(
        step=manifest.step,
        cursor=manifest.cursor,
        batch=manifest.batch,
        run_state=decode_with_tensors(saved["run_state"], saved.get("tensors", {})),
        quarantined=decode(saved["quarantined"], source.read_whole_tensor),
        strategy=manifest.strategy,
        session=decode(source.values.get(SESSION_KEY, {}), source.read_whole_tensor),
        rng=manifest.fingerprint.get("rng"),
        start_seed=start_seed.find_in(manifest.values),
    )


def _per_rank_names(manifest: Manifest) -> list[str]:
    """Return the names of the values and tensors that differed between ranks."""
    values = {key for rank_values in manifest.values.get(RANKS, {}).values() for key in rank_values}
    # A tensor that differed is stored once for each rank, with the rank in its name.
    tensors = {plain_name for name in manifest.tensors if (plain_name := without_rank(name)) != name}

    unreported = [*_UNREPORTED_PREFIXES]
    # A framework's save has a training id. Its progress always differs, because it includes each rank's own clock.
    if "training" in manifest.fingerprint:
        unreported.append("progress")
    # For a Session with a DataLoader, the code that restores the loader reports by itself what is lost.
    if "dataloader" in manifest.cursor:
        unreported.append("data/sampler")
    return sorted({_name_for_user(key) for key in values | tensors if not key.startswith(tuple(unreported))})


def _name_for_user(key: str) -> str:
    for part, name in _NAMES_FOR_USER.items():
        if key == part or key.startswith(f"{part}/"):
            return name
    return key.removeprefix("extra:")
