"""Reads on several threads give the stored bytes, notice any damage, and write nothing after a failure."""

import errno
import hashlib
import threading
from dataclasses import replace

import pytest
import torch

from zrun.core.errors import CheckpointError, DamagedError
from zrun.restart.models.byte_view import view_of
from zrun.state.tensors import read_queue
from zrun.state.tensors.read_queue import ReadQueue, StoredRange
from zrun.state.tensors.safetensors_file import digest_of

MIB = 1 << 20
SIZES = [9 * MIB + 1, 3, 8 * MIB, 0, 300_000, 4 * MIB, 70_000]
threads = pytest.mark.parametrize("threads", [1, 4])


class File:
    """Returns less than was asked for, as a network file system may."""

    preferred_read_size = MIB

    def __init__(self, tensor):
        self.data = bytearray(b"head") + view_of(tensor)

    def read_into(self, view, at):
        found = memoryview(self.data)[at : at + min(len(view), 999_983)]
        view[: len(found)] = found
        return len(found)


def noise(size):
    return torch.randint(256, (size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(size))


def stored(tensor, file=None):
    return StoredRange(file or File(tensor), 4, 4 + len(tensor), digest_of(tensor), "t")


def read_all(queue, sources, staged=False):
    targets = [torch.zeros(source.end - source.start, dtype=torch.uint8) for source in sources]
    for source, target in zip(sources, targets, strict=True):
        queue.read_staged(source, target, target.copy_) if staged else queue.read(source, target)
    queue.finish()
    queue.close()
    return targets


@threads
@pytest.mark.parametrize("staging", [None, 5 * MIB, 64 * MIB])
def test_every_target_gets_its_bytes(threads, staging, monkeypatch):
    monkeypatch.setattr(read_queue, "_STAGING_BYTES", staging)
    tensors = [noise(size) for size in SIZES]
    found = read_all(ReadQueue(threads), [stored(tensor) for tensor in tensors], staged=bool(staging))
    assert all(map(torch.equal, found, tensors))
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("zrun-read")]


@threads
@pytest.mark.parametrize("at", [0, 4 * MIB - 1, 4 * MIB, 9 * MIB])
def test_a_flipped_bit_in_any_part_is_noticed_before_the_copy(threads, at):
    source, copied = stored(noise(9 * MIB + 1)), []
    source.file.data[4 + at] ^= 1
    queue = ReadQueue(threads)
    with pytest.raises(DamagedError, match="t: digest mismatch"):  # noqa: PT012
        queue.read_staged(source, torch.empty(1), copied.append)
        queue.finish()
    assert not copied


@threads
def test_swapped_parts_are_noticed(threads):
    tensor = noise(8 * MIB)
    with pytest.raises(DamagedError):
        read_all(ReadQueue(threads), [stored(tensor, File(tensor.roll(4 * MIB)))])


@threads
def test_a_large_tensor_with_a_plain_sha256_digest_is_read(threads):
    tensor = noise(9 * MIB)
    source = replace(stored(tensor), digest=f"sha256:{hashlib.sha256(view_of(tensor)).hexdigest()}")
    assert torch.equal(read_all(ReadQueue(threads), [source])[0], tensor)


@threads
def test_a_truncated_file_is_named(threads):
    tensor = noise(9 * MIB)
    with pytest.raises(CheckpointError, match=f"t: the file ends at byte {5 * MIB + 4}"):
        read_all(ReadQueue(threads), [stored(tensor, File(tensor[: 5 * MIB]))])


def test_separate_tensors_are_read_at_the_same_time():
    both = threading.Barrier(2, timeout=30)

    class Meeting(File):
        def read_into(self, view, at):
            both.wait()
            return super().read_into(view, at)

    tensor = noise(300_000)
    found = read_all(ReadQueue(2), [stored(tensor, Meeting(tensor)) for _ in range(2)])
    assert all(torch.equal(one, tensor) for one in found)


def test_overlapping_targets_are_written_in_order():
    first, second, target = noise(9 * MIB), noise(MIB), torch.zeros(9 * MIB, dtype=torch.uint8)
    queue = ReadQueue(4)
    queue.read(stored(first), target)
    queue.read(stored(second), target[-MIB:])
    queue.finish()
    queue.close()
    assert torch.equal(target, torch.cat([first[:-MIB], second]))


def test_a_failure_is_raised_only_after_the_other_reads_have_ended():
    began, failed, ended = threading.Event(), threading.Event(), []

    class Failing(File):
        def read_into(self, view, at):
            assert began.wait(30)
            failed.set()
            raise OSError(errno.EIO, "unreadable")

    class Late(File):
        def read_into(self, view, at):
            began.set()
            assert failed.wait(30)
            got = super().read_into(view, at)
            ended.append(at + got)
            return got

    tensor = noise(4 * MIB)
    with pytest.raises(OSError, match="unreadable"):
        read_all(ReadQueue(2), [stored(tensor, Failing(tensor)), stored(tensor, Late(tensor))])
    assert ended[-1] == 4 + len(tensor)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("zrun-read")]
