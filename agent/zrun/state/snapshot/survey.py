"""Finds a job's snapshots on all its nodes from one process, when there are no ranks to exchange what they hold."""

from contextlib import closing, suppress

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.ipc.peer_snapshots import PeerMemory, Peers, PeerSnapshot
from zrun.state.snapshot.files import find_local_files
from zrun.state.snapshot.index import RankSnapshot, SnapshotIndex, SnapshotKey, build_index
from zrun.state.snapshot.open_files import SnapshotFiles, read_header


class SnapshotSurvey:
    """Asks every agent for its list of slots once. Headers are large, so they are read for one snapshot at a time.

    A node that does not answer is left out, because its neighbour may have mirrored what it held.
    """

    def __init__(self, job: str, node_rank: int) -> None:
        self._job = job
        self._local = build_index(find_local_files(), job)
        self._remote: dict[SnapshotKey, list[tuple[int, PeerSnapshot]]] = {}
        self.unreachable: list[str] = []
        """The error of each node that did not answer."""
        peers = Peers.from_json(env.get(env.PEERS))
        for node, (address, port) in enumerate(peers.nodes):
            if node != node_rank:
                self._ask(node, address, port, peers.key)

    def _ask(self, node: int, address: str, port: int, key: str) -> None:
        try:
            with closing(PeerMemory(address, port, key)) as peer:
                copies = peer.copies()
        except OSError as error:
            self.unreachable.append(f"the node at {address} did not answer: {error}")
            return
        for copy in copies:
            self._remote.setdefault(SnapshotKey(copy.attempt, copy.step), []).append((node, copy))

    def keys(self) -> list[SnapshotKey]:
        """Return the snapshots of which any node holds a part, newest first."""
        return sorted({*self._local.by_rank, *self._remote}, key=lambda key: key.age)

    def index(self, key: SnapshotKey) -> SnapshotIndex:
        """Return an index of one snapshot. For each rank, a whole copy is preferred to a mirror, and a local one."""
        local = self._local
        slots = dict(local.by_rank.get(key, {}))
        found = SnapshotIndex({key: slots}, local.files, dict(local.worlds), set(local.sparse))
        with SnapshotFiles({}) as files:
            for node, copy in self._remote.get(key, ()):
                if copy.rank in slots and (key, copy.rank) not in found.sparse:
                    continue
                name = f"{copy.name}@{node}"
                with suppress(OSError, CheckpointError):  # the snapshot then turns out to be incomplete
                    header = read_header(files.open(name), name, copy.seal)
                    slots[copy.rank] = RankSnapshot.of(header, name, copy.seal)
                    found.worlds[key] = header["world_size"]
                    found.sparse.discard((key, copy.rank))
                    if header.get("absent"):
                        found.sparse.add((key, copy.rank))
        return found
