"""Sampled digests of parameters: a few values of each tensor, at positions that depend only on its size.

Values are compared exactly, because fine-tuning moves weights by less than any useful tolerance. The one allowance is
a value that was rounded to 16 bits. This module imports torch only when it is given a tensor.
"""

import math
import struct
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from zrun.restart.verify import live_objects

MAX_TENSORS: Final = 2048
_SAMPLES: Final = 8
_SPACING: Final = (math.sqrt(5) - 1) / 2
"""Irrational, so that the samples fall into different rows and columns of any matrix."""
_DEVICES: Final = {"cpu", "cuda", "xpu", "mps"}

Digest = dict[str, str]
"""Each tensor's *entry*, by name: its local shape and its samples as float32 in hexadecimal, as in `4x8:0000803f…`."""


@dataclass(frozen=True, slots=True)
class DigestComparison:
    """Every name of the recorded digest is in one of the fields."""

    equal: list[str] = field(default_factory=list)
    different: dict[str, str] = field(default_factory=dict)
    """Maps the recorded name of each tensor that differs to the name of the live one."""
    missing: list[str] = field(default_factory=list)
    """There is no tensor of that name and shape, as after a change of the sharding."""


def take(tensors: Mapping[str, Any], limit: int | None = MAX_TENSORS) -> Digest:
    """Sample this rank's part of the tensors, with one transfer per device and dtype.

    Of more than `limit` tensors, only every n-th is sampled. A change in the others goes unnoticed, as does one in a
    tensor that has no `readable_part`.
    """
    if not tensors:
        return {}
    import torch

    groups: dict[object, dict[str, Any]] = defaultdict(dict)
    stride = math.ceil(len(tensors) / limit) if limit else 1
    for name, tensor in list(tensors.items())[::stride]:
        if (local := readable_part(tensor)) is not None:
            groups[local.device, local.dtype][name] = local

    digest: Digest = {}
    for group in groups.values():
        device = next(iter(group.values())).device
        positions = torch.tensor([_positions(tensor.numel()) for tensor in group.values()], device=device)
        rows = torch.stack([tensor.take(row) for tensor, row in zip(group.values(), positions, strict=True)])
        for (name, tensor), values in zip(group.items(), rows.float().tolist(), strict=True):
            if (end := live_objects.padding_start(tensors[name])) is not None:
                sampled = zip(values, _positions(tensor.numel()), strict=True)
                values[:] = [value if position < end else 0.0 for value, position in sampled]
            digest[name] = f"{'x'.join(map(str, tensor.shape))}:{_encode(values)}"
    return digest


def _positions(size: int) -> list[int]:
    """Return the flat indices to sample in a tensor of `size` elements. For 100, they begin with 30, 92 and 54."""
    if size <= _SAMPLES:
        return [index % size for index in range(_SAMPLES)]
    return [int((index + 0.5) * _SPACING % 1 * size) for index in range(_SAMPLES)]


def readable_part(tensor: Any) -> Any:
    """Return the dense float tensor with this rank's values, or None, as for a quantized, meta or freed tensor."""
    import torch

    tensor = live_objects.local_part(tensor)
    plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    floats = (torch.float64, torch.float32, torch.float16, torch.bfloat16)
    can_sample = plain and tensor.dtype in floats and tensor.device.type in _DEVICES and tensor.numel() > 0
    if not can_sample:
        return None
    return tensor.detach() if live_objects.has_storage(tensor) else None


def _encode(values: list[float]) -> str:
    """Return the values as float32 in hexadecimal. Every NaN gets the same bits, so that they compare equal."""
    return struct.pack(f"<{len(values)}f", *(math.nan if math.isnan(value) else value for value in values)).hex()


def compare(recorded: Digest, live: Digest, *, named: bool = True) -> DigestComparison:
    """Compare two digests. Unless the tensors are `named`, their keys only number them, and their order may change."""
    return _compare_by_name(recorded, live) if named else _compare_in_any_order(recorded, live)


def _compare_by_name(recorded: Digest, live: Digest) -> DigestComparison:
    comparison = DigestComparison()
    for name, entry in recorded.items():
        live_entry = live.get(name)
        if live_entry in _accepted(entry, live_entry):
            comparison.equal.append(name)
        elif live_entry is not None and _shape(live_entry) == _shape(entry):
            comparison.different[name] = name
        else:
            comparison.missing.append(name)
    return comparison


def _compare_in_any_order(recorded: Digest, live: Digest) -> DigestComparison:
    """A tensor without an equal differs if a live one of its shape is left over, and is missing otherwise."""
    accepted = {key: _accepted(entry, live.get(key)) for key, entry in recorded.items()}
    all_accepted = set[str]().union(*accepted.values())
    left_over_by_shape: dict[str, list[str]] = defaultdict(list)
    for key, entry in live.items():
        if entry not in all_accepted:
            left_over_by_shape[_shape(entry)].append(key)

    comparison = DigestComparison()
    live_entries = set(live.values())
    for key, entry in recorded.items():
        if accepted[key] & live_entries:
            comparison.equal.append(key)
        elif left_over := left_over_by_shape[_shape(entry)]:
            counterpart = key if key in left_over else left_over[0]
            left_over.remove(counterpart)
            comparison.different[key] = counterpart
        else:
            comparison.missing.append(key)
    return comparison


def _accepted(entry: str, live_entry: str | None) -> set[str]:
    """Return the entries that count as equal to a recorded one. `live_entry` has the same key."""
    if live_entry == entry:
        return {entry}
    accepted = _with_roundings(entry)
    if live_entry is not None and live_entry not in accepted and entry in _with_roundings(live_entry):
        accepted.add(live_entry)  # FSDP had exposed its 16-bit copy at the save
    return accepted


def _with_roundings(entry: str) -> set[str]:
    """Return an entry and its roundings to float16 and bfloat16."""
    import torch

    shape, _, text = entry.partition(":")
    # A float32 has 8 hexadecimal digits.
    values = torch.tensor(struct.unpack(f"<{len(text) // 8}f", bytes.fromhex(text)), dtype=torch.float32, device="cpu")
    return {entry, *(f"{shape}:{_encode(values.to(dtype).tolist())}" for dtype in (torch.float16, torch.bfloat16))}


def has_values(entry: str) -> bool:
    """Whether the entry is of a tensor other than a scalar, and not all its samples are zero."""
    shape, _, samples = entry.partition(":")
    return bool(shape and samples.strip("0"))


def shapes_in(entries: Iterable[str]) -> set[str]:
    return set(map(_shape, entries))


def count_elements(entry: str) -> int:
    return math.prod(int(length) for length in _shape(entry).split("x") if length)


def _shape(entry: str) -> str:
    return entry.partition(":")[0]
