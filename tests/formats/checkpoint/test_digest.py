"""Digests of large tensors detect typical storage corruption."""

import hashlib
import random
import zlib
from collections.abc import Callable

import pytest

from zrun.formats.checkpoint.digest import LARGE, Check, choose_algorithm, digest

PIECE = 4 << 20
SIZE = 2 * PIECE + 5
WHOLE = random.Random(1).randbytes(SIZE)


@pytest.fixture
def data() -> bytearray:
    return bytearray(WHOLE)


def flip(data: bytearray) -> None:
    data[SIZE // 3] ^= 1


def flip_last(data: bytearray) -> None:
    data[-1] ^= 128


def two_equal_flips(data: bytearray) -> None:
    data[8192] ^= 1
    data[PIECE + 8192] ^= 1


def swap(first: int, second: int, length: int) -> Callable[[bytearray], None]:
    def swapped(data: bytearray) -> None:
        data[first : first + length], data[second : second + length] = (
            data[second : second + length],
            data[first : first + length],
        )

    return swapped


def lost(data: bytearray) -> None:
    data[1 << 20 : (1 << 20) + 512] = bytes(512)


def longer(data: bytearray) -> None:
    data.append(0)


def shorter(data: bytearray) -> None:
    data.pop()


@pytest.mark.parametrize(
    "harm",
    [
        flip,
        flip_last,
        two_equal_flips,
        lost,
        swap(0, 4096, 4096),
        swap(0, PIECE, PIECE),
        swap(16, 24, 8),
        longer,
        shorter,
    ],
    ids=[
        "a bit",
        "the last bit",
        "two bits",
        "a lost sector",
        "two pages",
        "two pieces",
        "two words",
        "longer",
        "shorter",
    ],
)
def test_damage_changes_the_digest(data: bytearray, harm: Callable[[bytearray], None]) -> None:
    before = digest(memoryview(data))
    check = Check(before)
    harm(data)
    check.update(memoryview(data))
    assert not check.passed()
    assert digest(memoryview(data)) != before


@pytest.mark.parametrize("piece", [7, 8191, 100_003, PIECE - 1, PIECE, PIECE + 1, 16 << 20])
def test_the_digest_is_independent_of_chunking(data: bytearray, piece: int) -> None:
    view = memoryview(data) if piece > 7 else memoryview(data)[: LARGE + 1]
    check = Check(digest(view))
    for at in range(0, len(view), piece):
        check.update(view[at : at + piece])
    assert check.passed()


@pytest.mark.parametrize("size", [LARGE, PIECE - 1, PIECE, PIECE + 1, 2 * PIECE, SIZE])
def test_the_digest_matches_its_definition(size: int) -> None:
    """Written out once: a checkpoint of today must verify in ten years."""
    text = b"".join(zlib.crc32(WHOLE[at : min(at + PIECE, size)]).to_bytes(4, "little") for at in range(0, size, PIECE))
    if size % PIECE == 0:
        text += bytes(4)
    expected = hashlib.sha256(text + size.to_bytes(8, "little")).hexdigest()
    assert digest(memoryview(WHOLE)[:size]) == f"crc32-4m:{expected}"


def test_small_data_uses_plain_sha_256() -> None:
    small = WHOLE[: LARGE - 1]
    assert digest(memoryview(small)) == f"sha256:{hashlib.sha256(small).hexdigest()}"
    assert choose_algorithm(0) == "sha256"


def test_a_digest_of_an_unknown_kind_is_refused() -> None:
    with pytest.raises(ValueError, match="unsupported hash"):
        Check("fancy:00")
