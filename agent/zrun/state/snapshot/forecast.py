"""Predicts which stored shards a rank will restore, without torch and without asking the other ranks.

It follows index.py, but sees only this node and a few others. A wrong prediction costs time, and nothing else.
"""

from bisect import bisect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zrun.core.checkpoint.catalog import unpack_ranks
from zrun.core.errors import CheckpointError
from zrun.core.ipc.snapshots import FAULT_SLOT, SlotHeader, parse_label
from zrun.state.snapshot.files import Node
from zrun.state.snapshot.open_files import SnapshotFiles, read_header

_NEARBY: Final = (0, 1, -1)
"""Where a node's slots may be: it has kept its number, the next node mirrors it, or it has moved up by a lost node."""
_MAX_REPLICAS: Final = 32
"""How many ranks to try for a shard that a mirror lacks."""

Content = tuple[str, tuple[int, ...], str]
"""A shard's name, offsets and digest. Replicas have the same."""


class StoredAt(NamedTuple):
    """Bytes [start, end) of the slot `file`, while it has this seal."""

    file: str
    seal: str
    start: int
    end: int

    @property
    def remote(self) -> bool:
        return "@" in self.file


class _Age(NamedTuple):
    """Identifies a snapshot, and sorts like `SnapshotKey.age`."""

    minus_step: int
    minus_attempt: int
    at_fault: bool


class _Slot(NamedTuple):
    file: str
    seal: str
    rank: int
    age: _Age


class Forecast:
    """One look at the slots. `seals` are those of this node by file. `headers` is a cache by seal, which it fills.

    Without `ask_peers`, it considers only this node.
    """

    def __init__(
        self,
        job: str,
        node: Node,
        files: SnapshotFiles,
        seals: Mapping[str, str],
        headers: dict[str, SlotHeader],
        *,
        ask_peers: bool,
    ) -> None:
        self._node, self._files, self._headers, self._ask_peers = node, files, headers, ask_peers
        self._contents: dict[_Slot, dict[Content, StoredAt]] = {}
        self._local: list[_Slot] = []
        self._listed = {node.number: self._local}
        for file, seal in seals.items():
            with suppress(CheckpointError, OSError):  # it is being overwritten
                if (header := self._header(file, seal))["job"] == job:
                    self._local.append(_slot(file, seal, header["attempt"], header["step"]))

    def slots(self, rank: int) -> object:
        """Identifies the slots from which the rank's restore is predicted."""
        return frozenset(self._near(rank))

    def shards(self, rank: int) -> tuple[int | None, dict[Content, StoredAt]]:
        """The step that `rank` will probably restore and its shards, in the order in which to prepare them.

        On several nodes, another one may lack that step. So the older shards on this node follow.
        """
        step: int | None = None
        wanted: dict[Content, StoredAt] = {}
        for age in sorted({slot.age for slot in self._near(rank)}):
            with suppress(LookupError, CheckpointError, OSError):  # incomplete, or out of reach
                own = self._source(age, rank)
                world = self._header(own.file, own.seal)["world_size"]
                for other in range(self._node.ranks.start, min(world, self._node.ranks.stop)):
                    self._source(age, other)
                found = dict(self._shards_of(own))
                wanted |= {
                    one: at for one, at in found.items() if one not in wanted and (step is None or not at.remote)
                }
                step = -age.minus_step if step is None else step
                if self._node.nodes == 1:
                    break
        return step, wanted

    def _source(self, age: _Age, rank: int) -> _Slot:
        """The rank's slot, or in a copy at a fault that of a replica. Raises LookupError.

        A replica's copy also needs the rank's page, which a node that is new to the job does not have.
        """
        for slot in self._near(rank):
            if (slot.age, slot.rank) == (age, rank):
                return slot
        for slot in self._near(rank) if age.at_fault and self._local else ():
            if slot.age == age and rank in self._header(slot.file, slot.seal)["replicas"]:
                return slot
        raise LookupError(rank)

    def _shards_of(self, own: _Slot) -> Iterator[tuple[Content, StoredAt]]:
        """Those in the slot, and those that its node's other ranks store for it."""
        places: dict[int, set[tuple[str, tuple[int, ...]]]] = {}
        for holder, block in self._header(own.file, own.seal).get("shared", ()):
            places.setdefault(holder, set()).add((block[0], tuple(block[3])))
        for slot in (own, *(self._source(own.age, holder) for holder in places)):
            header = self._header(slot.file, slot.seal)
            replicas: dict[int, list[int]] = {}
            for packed, indices in header.get("equal_on", ()):
                ranks = unpack_ranks(packed)
                start = bisect(ranks, slot.rank)
                replicas |= dict.fromkeys(indices, (ranks[start:] + ranks[:start])[:_MAX_REPLICAS])
            for index, (content, _) in enumerate(_listing(header)):
                if slot is own or content[:2] in places[slot.rank]:
                    yield content, self._locate(content, slot, replicas.get(index, []))

    def _locate(self, content: Content, holder: _Slot, replicas: list[int]) -> StoredAt:
        """This node is preferred. Raises LookupError."""

        def candidates() -> Iterator[_Slot]:
            yield from (slot for slot in (holder, *self._local) if "@" not in slot.file)
            yield holder
            for rank in replicas:
                yield from (slot for slot in self._near(rank) if slot.rank == rank)

        for slot in candidates():
            if slot.age == holder.age and (found := self._stored_in(slot).get(content)):
                return found
        raise LookupError(content)

    def _stored_in(self, slot: _Slot) -> dict[Content, StoredAt]:
        if slot not in self._contents:
            header = self._header(slot.file, slot.seal)
            absent = {*header.get("absent", ())}
            self._contents[slot] = {
                content: StoredAt(slot.file, slot.seal, span[0], span[1])
                for index, (content, span) in enumerate(_listing(header))
                if index not in absent
            }
        return self._contents[slot]

    def _near(self, rank: int) -> Iterator[_Slot]:
        """The slots of this node, and then of those where the rank's may be. Each is asked once, when it is reached."""
        yield from self._local
        node = self._node
        home = node.number + (rank - node.ranks.start) // len(node.ranks)
        for number in dict.fromkeys((home + step) % node.nodes for step in _NEARBY) if self._ask_peers else ():
            if number not in self._listed:
                self._listed[number] = []
                with suppress(OSError):  # its agent does not serve this attempt yet
                    self._listed[number] = [
                        _slot(f"{copy.name}@{number}", copy.seal, copy.attempt, copy.step)
                        for copy in self._files.list_peer(number)
                    ]
            yield from self._listed[number] if number != node.number else ()

    def _header(self, file: str, seal: str) -> SlotHeader:
        if seal not in self._headers:
            self._headers[seal] = read_header(self._files.open(file), file, seal)
        return self._headers[seal]


def _slot(file: str, seal: str, attempt: int, step: int) -> _Slot:
    rank, kind = parse_label(file.partition("@")[0])
    return _Slot(file, seal, rank, _Age(-step, -attempt, kind == FAULT_SLOT))


def _listing(header: SlotHeader) -> Iterator[tuple[Content, list[Any]]]:
    for block, span in zip(header["blocks"], header["spans"], strict=True):
        yield (block[0], tuple(block[3]), span[2]), span
