"""Picks a rank's values, the state that is not tensors, out of a checkpoint's manifest.

Given `{"loss": 0.5, "#ranks": {"1": {"loss": 0.7}}}`, rank 1 gets a loss of 0.7, and all other ranks get 0.5.
"""

from typing import Any, Final

from zrun.formats.checkpoint.manifest import Manifest
from zrun.formats.checkpoint.manifest_encoding import HOLDERS

RANKS: Final = "#ranks"
"""The key in `manifest.values` for per-rank values that differ from the shared ones."""


def shared_values(manifest: Manifest) -> dict[str, Any]:
    return {key: value for key, value in manifest.values.items() if key not in {RANKS, HOLDERS}}


def values_of_rank(manifest: Manifest, rank: int) -> dict[str, Any]:
    """Return the shared values without those that only other ranks had, and with this rank's overrides."""
    values = shared_values(manifest)
    # HOLDERS maps each key that only some ranks had to the list of those ranks.
    for key, holders in manifest.values.get(HOLDERS, {}).items():
        if rank not in holders:
            values.pop(key, None)
    values.update(manifest.values.get(RANKS, {}).get(str(rank), {}))
    return values
