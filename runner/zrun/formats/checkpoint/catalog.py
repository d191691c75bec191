"""The catalog of a manifest: which rank stores which part of each tensor, described by rule.

A list of every shard would grow with the number of tensors times the number of ranks. The catalog of a regular sharding
has the same size for any number of ranks:

- A *piece* is one rank's part of a tensor.
- A *run* stands for any number of pieces whose rank and offsets advance in equal steps.
- A *layout* is the runs of one tensor. Tensors that are sharded alike share it.

For example, 800 rows split over 8 ranks are one run of length 8, in which the rank advances by 1 and the offset by 100.

`pack_ranks`, at the end, shortens a plain list of ranks in the same way.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

Sizes = tuple[int, ...]
"""One number for each axis of a tensor."""


class Piece(NamedTuple):
    """A part of a tensor, and the rank that stores it."""

    rank: int
    offsets: Sizes
    shape: Sizes


class Run(NamedTuple):
    """`length` pieces of one shape. Piece i has rank `rank + i * rank_step` and offsets `offsets + i * steps`."""

    length: int
    rank: int
    rank_step: int
    offsets: Sizes
    steps: Sizes
    shape: Sizes

    def piece(self, index: int) -> Piece:
        offsets = tuple(offset + index * step for offset, step in zip(self.offsets, self.steps, strict=True))
        return Piece(self.rank + index * self.rank_step, offsets, self.shape)

    def of_rank(self, rank: int) -> range:
        """The indices of the pieces that `rank` stores."""
        return _between(range(self.length), self.rank, self.rank_step, rank, rank)

    def overlapping(self, offsets: Sizes, shape: Sizes) -> range:
        """Return the indices of the pieces that overlap the part of the tensor at `offsets` with this `shape`."""
        # Begin with all pieces, or with none if either shape is empty. Each axis then narrows the range.
        indices = range(0 if 0 in shape or 0 in self.shape else self.length)
        for first_start, step, piece_size, part_start, part_size in zip(
            self.offsets, self.steps, self.shape, offsets, shape, strict=True
        ):
            # On this axis, a piece overlaps the part if it starts between these two offsets.
            indices = _between(indices, first_start, step, part_start - piece_size + 1, part_start + part_size - 1)
        return indices


class Listing(NamedTuple):
    """A tensor's dtype, its whole shape, and the index of its layout."""

    dtype: str
    shape: list[int]
    layout: int


@dataclass(frozen=True, slots=True)
class Catalog:
    """The tensors of a checkpoint by name, and their layouts."""

    shared: dict[str, Listing]
    """Each tensor's *common copy*, which is stored once for all ranks, whole or in pieces."""
    per_rank: dict[str, list[Listing]]
    """The *own copies* of ranks whose values differ from the common copy, as batch-norm statistics do."""
    layouts: list[list[Run]]
    _overlaps: dict[tuple[int, Sizes, Sizes], list[Piece]] = field(default_factory=dict, compare=False, repr=False)
    """The cached answers of `overlapping`."""

    def to_json(self) -> dict[str, Any]:
        return {"shared": self.shared, "per_rank": self.per_rank, "layouts": self.layouts}

    @classmethod
    def from_json(cls, value: Any) -> "Catalog":
        """Parse the result of `to_json`. Raises ValueError, KeyError, TypeError or AttributeError if malformed."""
        catalog = cls(
            {name: Listing(*listing) for name, listing in value["shared"].items()},
            {name: [Listing(*listing) for listing in listings] for name, listings in value["per_rank"].items()},
            # A run is three numbers and three tuples, which JSON has turned into lists.
            [[Run(*run[:3], *map(tuple, run[3:])) for run in runs] for runs in value["layouts"]],
        )
        listings = [*catalog.shared.values(), *(listing for copies in catalog.per_rank.values() for listing in copies)]
        if any(not 0 <= listing.layout < len(catalog.layouts) for listing in listings):
            raise ValueError("a tensor has an unknown layout")
        return catalog

    def pieces(self, layout: int) -> Iterator[Piece]:
        return (run.piece(index) for run in self.layouts[layout] for index in range(run.length))

    def overlapping(self, name: str, offsets: Sizes, shape: Sizes) -> list[Piece]:
        """The pieces of a tensor's common copy that have an element in common with this part of it."""
        layout = self.shared[name].layout
        key = (layout, offsets, shape)
        if key not in self._overlaps:
            runs = self.layouts[layout]
            self._overlaps[key] = [run.piece(index) for run in runs for index in run.overlapping(offsets, shape)]
        return self._overlaps[key]

    def own_copy_pieces(self, name: str, rank: int) -> list[Piece]:
        """The pieces of a rank's own copy of a tensor. There are none if it shares the common copy."""
        runs = [run for listing in self.per_rank.get(name, ()) for run in self.layouts[listing.layout]]
        return [run.piece(index) for run in runs for index in run.of_rank(rank)]


def find_runs(pieces: Sequence[Piece]) -> list[Run]:
    """Describe pieces by few runs. Two sort orders are tried, because on a 2D mesh either may give fewer."""
    by_first_axis = sorted(pieces, key=lambda piece: (piece.shape, piece.offsets, piece.rank))
    by_last_axis = sorted(pieces, key=lambda piece: (piece.shape, piece.offsets[::-1], piece.rank))
    return min(_runs(by_first_axis), _runs(by_last_axis), key=len)


def _runs(pieces: Sequence[Piece]) -> list[Run]:
    """Extend each run for as long as the pieces continue it. Its second piece determines its steps."""
    runs: list[Run] = []
    for piece in pieces:
        if runs and runs[-1].shape == piece.shape:
            run = runs[-1]
            if run.length == 1:
                steps = tuple(offset - first for offset, first in zip(piece.offsets, run.offsets, strict=True))
                run = run._replace(rank_step=piece.rank - run.rank, steps=steps)
            # If this is the piece that the run predicts next, the run grows by one.
            if run.piece(run.length) == piece:
                runs[-1] = Run(run.length + 1, *run[1:])
                continue
        # Begin a run of length 1, whose steps are 0 for now.
        runs.append(Run(1, piece.rank, 0, piece.offsets, (0,) * len(piece.offsets), piece.shape))
    return runs


def _between(indices: range, first: int, step: int, low: int, high: int) -> range:
    """Return those of `indices` for which low <= first + index * step <= high.

    Of the values 0, 100, 200, ..., those from 150 to 320 have the indices range(2, 4).
    """
    if step == 0:
        return indices if low <= first <= high else range(0)
    if step < 0:
        return _between(indices, -first, -step, -high, -low)
    lowest = -((first - low) // step)  # (low - first) / step, rounded up
    highest = (high - first) // step
    return range(max(indices.start, lowest), min(indices.stop, highest + 1))


def pack_ranks(ranks: Iterable[int]) -> list[list[int]]:
    """Describe ascending ranks by the [start, stop, step] of a few ranges: 0, 2, 4 become [[0, 5, 2]]."""
    packed: list[list[int]] = []
    for rank in ranks:
        if packed:
            start, stop, step = packed[-1]
            last = stop - 1
            if last == start:  # the second rank of a range determines its step
                step = rank - start
            if rank == last + step:
                packed[-1] = [start, rank + 1, step]
                continue
        packed.append([rank, rank + 1, 1])
    return packed


def unpack_ranks(packed: Iterable[Sequence[int]]) -> list[int]:
    return [rank for arguments in packed for rank in range(*arguments)]
