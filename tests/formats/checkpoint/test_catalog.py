"""Rules describe exactly the pieces that they replace. The reference is a look at every piece."""

import itertools
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.formats.checkpoint.catalog import Catalog, Listing, Piece, find_runs, pack_ranks, unpack_ranks

SIZES = st.tuples(st.integers(0, 3), st.integers(0, 3))
OFFSETS = st.tuples(st.integers(0, 6), st.integers(0, 6))
PIECES = st.lists(st.builds(Piece, st.integers(0, 6), OFFSETS, st.sampled_from([(1, 2), (2, 2), (0, 1)])), unique=True)


def elements(offsets, shape):
    return set(itertools.product(*(range(at, at + size) for at, size in zip(offsets, shape, strict=True))))


@given(PIECES, OFFSETS, SIZES, st.integers(0, 6))
def test_runs_find_the_same_pieces_as_a_list(pieces, offsets, shape, rank):
    listing = Listing("F32", [9, 9], 0)
    made = Catalog({"w": listing}, {"w": [listing]}, [find_runs(pieces)])
    catalog = Catalog.from_json(json.loads(json.dumps(made.to_json())))
    assert sorted(catalog.pieces(0)) == sorted(pieces)
    wanted = elements(offsets, shape)
    assert sorted(catalog.overlapping("w", offsets, shape)) == sorted(p for p in pieces if wanted & elements(*p[1:]))
    assert sorted(catalog.own_copy_pieces("w", rank)) == sorted(piece for piece in pieces if piece.rank == rank)


@pytest.mark.parametrize(
    ("place", "runs"),
    [
        pytest.param(lambda rank: (2 * rank, 0), 1, id="fsdp"),
        pytest.param(lambda rank: (rank % 8 * 1024 + rank // 8 * 2, 0), 8, id="fsdp over column-wise tp"),
        pytest.param(lambda rank: (rank // 8 * 2, rank % 8 * 4), 8, id="fsdp over row-wise tp"),
    ],
)
def test_a_regular_sharding_of_4096_ranks_needs_few_runs(place, runs):
    assert len(find_runs([Piece(rank, place(rank), (2, 4)) for rank in range(4096)])) == runs


@given(st.sets(st.integers(0, 30)))
def test_packed_ranks_unpack(ranks):
    assert unpack_ranks(pack_ranks(sorted(ranks))) == sorted(ranks)
    assert pack_ranks(range(3, 4096, 8)) == [[3, 4092, 8]]
