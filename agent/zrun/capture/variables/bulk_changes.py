"""Tells by digests whether training has changed a large variable of the script, such as a data set in memory.

If it has not, a save stores only the digest, and a resume checks that the script's set-up has produced the same value.
A sample could miss a change, so each save digests the whole value. That time counts towards the cost of the snapshot.
"""

import time
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final
from zlib import crc32

import torch

from zrun.capture.variables import bulk, parts
from zrun.watch.objects import digests

_SAMPLED_ITEMS: Final = 128
"""About how many items of a container are in its sample."""
_BYTES_PER_S: Final = 2e9
"""The assumed speed of digesting a tensor or a string."""
_CHEAP_S: Final = 0.02
"""The total time that digests of whole values may add to the first step."""


@dataclass(slots=True)
class Digests:
    """Tells which large values training has changed. A value that has changed once stays so.

    A value goes by its `path`, the way in which the script's variables reach it. `begin` sees it after the first step,
    and `if_unchanged` at each save. A sample is compared first, and then the whole.

    To keep the first step short, `begin` digests whole values only for `_CHEAP_S` in all. The others get their first
    whole digest at the first save, so until then only their sample can show a change.
    """

    changed: set[str] = field(default_factory=set)
    cost_s: float = 0.0
    """The estimated time to read all values that `begin` has seen."""
    _sample_digests: dict[str, int] = field(default_factory=dict)
    _whole_digests: dict[str, str] = field(default_factory=dict)

    def begin(self, path: str, value: Any) -> None:
        """Note a value as it is in the first step."""
        self._sample_digests[path] = _digest_sample(value)
        if isinstance(value, torch.Tensor):
            cost_s = value.nbytes / _BYTES_PER_S
        elif isinstance(value, (str, bytes)):
            cost_s = len(value) / _BYTES_PER_S
        else:
            # Time one chunk, and scale that to all. Take the faster of two runs, as one may meet a garbage collection.
            cost_s = min(_time_first_items(value), _time_first_items(value)) * max(1, len(value) / bulk.CHUNK_ITEMS)
        self.cost_s += cost_s
        if self.cost_s < _CHEAP_S:
            self._whole_digests[path] = bulk.digest(value)

    def if_unchanged(self, path: str, value: Any) -> str | None:
        """Return the digest of an unchanged value. Otherwise add its path to `changed`, and return None."""
        if path not in self.changed and self._sample_digests.get(path) == _digest_sample(value):
            whole_digest = bulk.digest(value)
            if self._whole_digests.setdefault(path, whole_digest) == whole_digest:
                return whole_digest
        self.changed.add(path)
        return None


def _time_first_items(value: Any) -> float:
    """Return the CPU seconds that a save would spend on the first chunk. The results of the work are discarded."""
    began = time.thread_time()
    chunk = list(islice(dict.items(value) if isinstance(value, dict) else value, bulk.CHUNK_ITEMS))
    crc32(bulk.to_bytes(chunk))
    # Besides digesting a large value, a save searches it for objects that are saved separately.
    parts.find(chunk, {})
    return time.thread_time() - began


def _digest_sample(value: Any) -> int:
    """Return a checksum of some items. The length is added, so that an appended item changes it too."""
    if isinstance(value, torch.Tensor):
        return digests.checksum(digests.sample_of(value)) + value.numel()
    if isinstance(value, (list, tuple, str, bytes)):
        # `| 1` makes the stride odd, and so never 0.
        sample = value[:: len(value) // _SAMPLED_ITEMS | 1]
    else:
        sample = list(islice(dict.items(value) if isinstance(value, dict) else value, _SAMPLED_ITEMS))
    return crc32(bulk.to_bytes(sample)) + len(value)
