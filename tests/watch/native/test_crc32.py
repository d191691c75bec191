"""The native CRC-32 equals zlib's, and ranks use it for their digests."""

import platform
import random
import zlib
from types import SimpleNamespace

import pytest

from zrun.formats.checkpoint.digest import digest
from zrun.watch.native import crc32, extension

DATA = random.Random(0).randbytes((9 << 20) + 3)


@pytest.fixture
def native(cache, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    loaded = crc32.load()
    assert (loaded is not None) == (platform.machine() == "x86_64")
    return loaded or zlib.crc32


@pytest.mark.system("g++")
def test_every_length_alignment_and_initial_value_gives_zlibs_result(native, monkeypatch):
    monkeypatch.setattr(crc32, "_MIN_BYTES", 1)
    view, values = memoryview(bytearray(DATA)), random.Random(1)
    for size in (*range(400), 2047, 2048, 2113, 65_599, 4 << 20):
        for start in range(17):
            part, value = view[start : start + size], values.choice([0, 0xFFFFFFFF, values.getrandbits(32)])
            assert native(part, value) == zlib.crc32(part, value), (size, start, value)


@pytest.mark.system("g++")
def test_read_only_data_is_accepted_and_no_buffer_stays_exported(native):
    assert native(memoryview(DATA), 7) == zlib.crc32(DATA, 7)
    data = bytearray(DATA)
    with memoryview(data) as view:
        native(view, 0)
    data.clear()  # raises BufferError otherwise


@pytest.mark.system("g++")
def test_a_rank_computes_the_same_digest_with_it(make_stage, cache, native, tmp_path):
    (tmp_path / "data").write_bytes(DATA)
    stage = make_stage(1, env={"XDG_CACHE_HOME": str(cache)})
    stage.script(
        "import pathlib, zlib, torch\n"
        "from zrun.formats.checkpoint import digest\n"
        f"data = bytearray(pathlib.Path({str(tmp_path / 'data')!r}).read_bytes())\n"
        "print(digest._CrcHasher.crc32 is zlib.crc32, digest.digest(memoryview(data)))\n"
    )
    assert stage.launch("train.py").wait() == 0, stage.story()
    assert stage.out().split() == [str(native is zlib.crc32), digest(memoryview(DATA))]


def test_zlib_is_used_without_the_library_or_the_instructions(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert crc32.load() is None
    monkeypatch.setattr(extension, "load", lambda: SimpleNamespace(zrun_crc32_supported=lambda: 0))
    assert crc32.load() is None


def test_a_library_with_another_result_is_refused(monkeypatch):
    wrong = SimpleNamespace(zrun_crc32_supported=lambda: 1, zrun_crc32=lambda *_: 0)
    monkeypatch.setattr(extension, "load", lambda: wrong)
    with pytest.raises(OSError, match="differs from zlib"):
        crc32.load()
