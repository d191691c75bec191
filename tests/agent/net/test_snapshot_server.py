"""Snapshots are transferred completely or not at all, and only to holders of the attempt's key."""

import asyncio
import contextlib
import hashlib
import json
import os
import random
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from zrun.agent.net.snapshot_mirror import (
    InsufficientMemoryError,
    MirrorSource,
    SyncResult,
    find_sources,
    sync_snapshots,
)
from zrun.agent.net.snapshot_server import SnapshotServer
from zrun.core.host import syscalls
from zrun.core.ipc import snapshots
from zrun.core.ipc.peer_snapshots import PeerFile, PeerMemory, PeerMemoryError, key_for
from zrun.core.ipc.snapshots import SEAL, SLOT_MAGIC, SNAPSHOT_SLOTS, file_name, read_checksum, read_sealed
from zrun.wire.order import LaunchPlan, Peer

KEY = key_for("5" * 64)


class Shim:
    """Files as a shim holds them, in this very process: `folder` shows them under names of their own."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self.handles: list[int] = []

    def make(self, *ranks: int) -> None:
        for rank in ranks:
            for kind in snapshots.SNAPSHOT_SLOTS:
                handle = syscalls.anonymous_file(file_name(rank, kind))
                self.handles.append(handle)
                (self.folder / f"{handle}").symlink_to(f"/proc/{os.getpid()}/fd/{handle}")

    def path(self, rank: int, kind: str) -> str:
        return snapshots.list_snapshot_files(str(self.folder))[rank][kind]

    def put(self, rank: int, kind: str, step: int, size: int = 100_000, attempt: int = 1, **more: Any) -> bytes:
        data = random.Random(step).randbytes(size)
        text = json.dumps({"attempt": attempt, "step": step, "rank": rank} | more).encode()
        seal = SEAL.pack(SLOT_MAGIC, size, len(text), hashlib.sha256(text).digest())
        Path(self.path(rank, kind)).write_bytes(data + text + seal)
        return data


@pytest.fixture
def shim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Shim]]:
    made: list[Shim] = []

    def make(name: str) -> Shim:
        made.append(Shim(tmp_path / name))
        return made[-1]

    seen = snapshots.parse_link

    def through(link: str) -> tuple[int, str] | None:
        return seen(str(Path(link).readlink())) if link.startswith("/proc/") else seen(link)

    monkeypatch.setattr(snapshots, "parse_link", through)
    yield make
    for one in made:
        for handle in one.handles:
            os.close(handle)


def served(folder: Path, ask: Callable[[int], Any], key: str = KEY, checkpoints: Path | None = None) -> Any:
    """What `ask` gives, in a thread, while a port hands out what is in `folder`."""

    async def run() -> Any:
        port = SnapshotServer()
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            number = int(probe.getsockname()[1])
        await port.open("127.0.0.1", number)
        port.serve({key: str(folder)}, {key: checkpoints} if checkpoints else None)
        try:
            return await asyncio.wait_for(asyncio.to_thread(ask, number), 60)
        finally:
            port.close()

    return asyncio.run(run())


def test_a_copy_is_listed_and_read_from_any_place(shim: Callable[[str], Shim]) -> None:
    one = shim("a")
    one.make(3)
    data = one.put(3, SNAPSHOT_SLOTS[0], 40, 3_000_000)

    def ask(port: int) -> None:
        memory = PeerMemory("127.0.0.1", port, KEY)
        (copy,) = memory.copies()
        assert (copy.rank, copy.attempt, copy.step) == (3, 1, 40)
        file, into = PeerFile(memory, copy.name), bytearray(2_000_000)
        assert file.read_into(memoryview(into), 777) == len(into)
        assert bytes(into) == data[777:2_000_777]
        assert file.read_into(memoryview(into), file.bytes) == 0
        with pytest.raises(PeerMemoryError, match=r"no snapshot named rank-4\.slot-a"):
            memory.size("rank-4.slot-a")
        memory.close()

    served(one.folder, ask)


def test_checkpoints_are_served_and_nothing_beside_them(tmp_path):
    (tmp_path / "checkpoints/step-000001").mkdir(parents=True)
    (tmp_path / "checkpoints/step-000001/manifest.json").write_text("{}")
    (tmp_path / "token").write_text("secret")

    def ask(port):
        with contextlib.closing(PeerMemory("127.0.0.1", port, KEY)) as memory:
            for name in ("../token", "step-000001/../../token", str(tmp_path / "token")):
                with pytest.raises(PeerMemoryError, match="no snapshot named"):
                    memory.size(name)
            return memory.size("step-000001/manifest.json")

    assert served(tmp_path, ask, checkpoints=tmp_path / "checkpoints") == 2


def test_threads_share_one_connection(shim):
    one = shim("a")
    one.make(3)
    data = one.put(3, SNAPSHOT_SLOTS[0], 40, 3_000_000)

    def ask(port):
        with contextlib.closing(PeerMemory("127.0.0.1", port, KEY)) as memory, ThreadPoolExecutor(4) as pool:
            file, into = PeerFile(memory, memory.copies()[0].name), memoryview(bytearray(3_000_000))
            counts = pool.map(lambda at: file.read_into(into[at : at + 100_000], at), range(0, len(into), 100_000))
            assert sum(counts) == len(into)
        return bytes(into)

    assert served(one.folder, ask) == data[:3_000_000]


def test_a_client_with_another_key_gets_no_answer(shim: Callable[[str], Shim]) -> None:
    one = shim("a")

    def ask(port: int) -> None:
        memory = PeerMemory("127.0.0.1", port, key_for("6" * 64))
        with pytest.raises(OSError, match=r"closed the connection|reset"):
            memory.copies()
        memory.close()
        with socket.create_connection(("127.0.0.1", port)) as orphan:
            orphan.sendall(b"GET / HTTP/1.1\r\n\r\n" * 100)
            assert len(orphan.recv(100)) == 20, "a nonce"

    served(one.folder, ask)


def plenty() -> int:
    return 1 << 40


def ward(port: int) -> MirrorSource:
    return MirrorSource("a", "127.0.0.1", port, KEY, range(2), 1)


def test_the_next_node_mirrors_a_new_snapshot_and_keeps_the_previous_one(shim: Callable[[str], Shim]) -> None:
    there, here = shim("a"), shim("b")
    there.make(0, 1)

    def steps(rank: int) -> list[int]:
        found = [read_sealed(here.path(rank, kind)) for kind in SNAPSHOT_SLOTS]
        return sorted(one.header["step"] for one in found if one is not None)

    def ask(port: int) -> None:
        assert sync_snapshots(ward(port), str(here.folder), {2, 3}, plenty) == SyncResult(), "nothing is copied yet"
        for rank in (0, 1):
            there.put(rank, SNAPSHOT_SLOTS[0], 10)
        assert sync_snapshots(ward(port), str(here.folder), {2, 3}, plenty).needs_files
        here.make(0, 1, 2, 3, 9)
        here.put(9, SNAPSHOT_SLOTS[0], 5)
        here.put(2, SNAPSHOT_SLOTS[0], 10)
        assert sync_snapshots(ward(port), str(here.folder), {2, 3}, plenty) == SyncResult(step=10)
        assert (steps(0), steps(1), steps(2)) == ([10], [10], [10])
        assert steps(9) == [], "of a rank that is no longer there"
        for kind, step in ((SNAPSHOT_SLOTS[1], 20), (SNAPSHOT_SLOTS[0], 30)):
            there.put(0, kind, step)
            assert sync_snapshots(ward(port), str(here.folder), {2, 3}, plenty).step is None, "rank 1 lacks it"
        assert steps(0) == [20, 30]
        assert Path(here.path(0, SNAPSHOT_SLOTS[0])).read_bytes() == Path(there.path(0, SNAPSHOT_SLOTS[0])).read_bytes()
        there.put(1, SNAPSHOT_SLOTS[1], 40, attempt=0)
        sync_snapshots(ward(port), str(here.folder), {2, 3}, plenty)
        assert steps(1) == [10], "of an earlier attempt"

    served(there.folder, ask)


def test_mirrors_need_room_for_two_snapshots_of_every_rank_until_the_copy_ends(shim: Callable[[str], Shim]) -> None:
    there, here = shim("a"), shim("b")
    there.make(0)
    here.make(0)
    there.put(0, SNAPSHOT_SLOTS[0], 10, 20 << 20)

    def ask(port: int) -> None:
        for limits in ([79 << 20], [80 << 20, 80 << 20, 0]):
            with pytest.raises(InsufficientMemoryError, match="they need 80 MiB, and training can spare"):
                sync_snapshots(ward(port), str(here.folder), (), iter(limits).__next__)
            assert snapshots.allocated_bytes(here.path(0, SNAPSHOT_SLOTS[0])) == 0

    served(there.folder, ask)


def test_only_the_shards_that_no_other_node_holds_are_mirrored(shim: Callable[[str], Shim]) -> None:
    there, here = shim("a"), shim("b")
    there.make(0)
    here.make(0)
    mib = 1 << 20
    spans = [[0, 100, "a"], [128, 8 * mib, "b"], [8 * mib, 8 * mib + 10, "c"], [8 * mib + 64, 9 * mib, "d"]]
    data = there.put(0, SNAPSHOT_SLOTS[0], 10, 9 * mib, spans=spans, elsewhere=[1])

    def ask(port: int) -> None:
        sync_snapshots(ward(port), str(here.folder), (), lambda: 5 * mib)
        sync_snapshots(ward(port), str(here.folder), (), lambda: 0)  # nothing is new, so nothing is asked for

    served(there.folder, ask)
    path = here.path(0, SNAPSHOT_SLOTS[0])
    mirror, copied = read_sealed(path), Path(path).read_bytes()
    assert mirror is not None
    assert (mirror.header["absent"], mirror.header["mirror_of"]) == (
        [1],
        read_checksum(there.path(0, SNAPSHOT_SLOTS[0])),
    )
    assert [copied[start:end] == data[start:end] for start, end, _ in spans] == [True, False, True, True]
    assert snapshots.allocated_bytes(path) < 5 * mib


def test_a_snapshot_that_is_overwritten_during_the_copy_is_not_sealed(shim: Callable[[str], Shim]) -> None:
    there, here = shim("a"), shim("b")
    there.make(0)
    here.make(0)
    there.put(0, SNAPSHOT_SLOTS[0], 10)

    def overwrite() -> int:
        there.put(0, SNAPSHOT_SLOTS[0], 30)
        return plenty()

    def ask(port: int) -> None:
        with pytest.raises(PeerMemoryError, match="overwritten"):
            sync_snapshots(ward(port), str(here.folder), (), overwrite)

    served(there.folder, ask)
    assert read_checksum(here.path(0, SNAPSHOT_SLOTS[0])) == ""


def test_nodes_keep_each_others_copies_in_a_ring() -> None:
    peers = [Peer(name, f"10.0.0.{number}", 4000 + number) for number, name in enumerate("abc")]
    plans = [LaunchPlan(2, rank, 3, 2, "m", 1, peers, key="k") for rank in range(3)]
    wards = [source for plan in plans for source in find_sources(plan, 2)]
    assert [(one.node, one.port, one.ranks) for one in wards] == [
        ("c", 4002, range(4, 6)),
        ("a", 4000, range(2)),
        ("b", 4001, range(2, 4)),
    ]
    assert find_sources(LaunchPlan(2, 0, 1, 2, "m", 1, peers[:1], key="k"), 2) == []


def test_a_mirror_is_kept_for_as_long_as_its_original(shim: Callable[[str], Shim]) -> None:
    source, holder = shim("a"), shim("b")
    source.make(0)
    holder.make(0)

    def ask(port: int) -> None:
        for kind, step in (("slot-a", 10), ("slot-b", 20), ("slot-b", 25)):
            source.put(0, kind, step)
            sync_snapshots(
                MirrorSource("a", "127.0.0.1", port, KEY, range(1), 1), str(holder.folder), (), lambda: 1 << 30
            )

    served(source.folder, ask)
    assert {slot.header["step"] for kind in SNAPSHOT_SLOTS if (slot := read_sealed(holder.path(0, kind)))} == {10, 25}
