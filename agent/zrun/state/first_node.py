"""Checkpoints of a job whose nodes share no directory. They are on the first node's disk, in the usual format.

That node's ranks write all replicated state. Every other rank sends rank 0 the little that it alone has, such as its
generators, and at a resume reads the checkpoint through the first node's agent. Sharded state is too large to send.

`connect` registers a `FirstNodeDisk` as the directory's storage on the other nodes, so the ordinary code for saves runs
there unchanged. The file that it writes stays in memory, until `collect` sends it to rank 0.
"""

import base64
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage, mounts
from zrun.core.storage.local import LocalDisk
from zrun.core.storage.path import StoragePath, path_relative_to
from zrun.core.storage.protocol import NewFile, OpenFile, OpenFolder
from zrun.state.node import this_node
from zrun.state.snapshot.open_files import SnapshotFiles, read_range
from zrun.watch.rank.consensus import Consensus

REPLICATED: Final = ("ddp", "own", "deepspeed-zero0")
"""The strategies under which the first node may hold nearly all of the state. "own" means no known model wrapper."""
_MAX_SENT_BYTES: Final = 128 << 20
"""What all ranks together may send to rank 0 for one checkpoint."""


def refusal() -> CheckpointError:
    """Return the error for a state that is too large to send to the first node."""
    return CheckpointError(
        "the nodes do not share the run directory, so zrun cannot write checkpoints of sharded state",
        "add --set checkpoint.dir=... with a directory that all nodes share, or an object store",
        code=ErrorCode.CHECKPOINT_UNUSABLE,
    )


def connect(consensus: Consensus, directory: StoragePath) -> range | None:
    """Give the other nodes access to `directory` if only the first node can reach it. Collective.

    Return the first node's ranks in that case, and None if the directory is shared.
    """
    node = this_node(consensus.world_size)
    unshared_dir = env.get(env.UNSHARED_RUN_DIR)
    if node.nodes == 1:
        return None

    # The directory is unshared if any rank finds that it lies in a run directory that the nodes do not share.
    is_unshared = bool(unshared_dir) and str(directory).startswith(unshared_dir)
    answers_of_all_ranks = consensus.gather_integers(is_unshared)
    if not any(answers_of_all_ranks):
        return None

    first_directory, rank_count = consensus.broadcast_from_rank_zero([str(directory), len(node.ranks)])
    if node.number != 0:
        # From now on, `get_storage` returns this object for the paths in that directory.
        mounts[Path(first_directory)] = FirstNodeDisk(Path(first_directory), _MAX_SENT_BYTES // consensus.world_size)
    return range(rank_count)


def collect(consensus: Consensus, folder: StoragePath) -> Callable[[], None]:
    """Send rank 0 the other nodes' files of a checkpoint. Collective.

    Return a function for rank 0 to call, which writes those files into `folder`.
    """
    disk = get_storage(folder)
    # Each rank on another node sends its one file as (name, base64 text). The first node's ranks send None.
    sent = consensus.gather_on_rank_zero(disk.unsent.pop(folder, None) if isinstance(disk, FirstNodeDisk) else None)

    def write() -> None:
        for name, text in filter(None, sent):
            data = base64.b64decode(text)
            with disk.new_file(folder / name, len(data)) as file:
                file.write(memoryview(data))
                file.finish()

    return write


class FirstNodeDisk(LocalDisk):
    """The first node's `directory`, for a rank on another node. It lists nothing: that is rank 0's job.

    Reads go to that node's agent. A written file may have up to `limit` bytes, and waits in `unsent` for `collect`.
    """

    def __init__(self, directory: Path, limit: int) -> None:
        self._directory = directory
        self._limit = limit
        self.unsent: dict[StoragePath, tuple[str, str]] = {}
        """The name and content of this rank's file, by the folder of the save in progress."""

    def read(self, place: StoragePath) -> bytes:
        with self.open_checkpoint(place.parent) as folder:
            file = folder.open(place.name)
            return read_range(file, 0, file.bytes)

    @contextmanager
    def open_checkpoint(self, folder: StoragePath, sizes: Mapping[str, int] | None = None) -> Iterator[OpenFolder]:  # noqa: ARG002
        with _RemoteFolder({}) as remote:  # it has no local files
            remote.folder = path_relative_to(folder, self._directory)
            yield remote

    @contextmanager
    def new_file(self, place: StoragePath, size: int) -> Iterator[NewFile]:
        if size > self._limit:
            raise refusal()
        file = _Buffer()
        yield file
        # A rank writes one file for each save, so this also drops any file that a failed save has left.
        self.unsent = {place.parent: (place.name, base64.b64encode(file).decode())}


class _RemoteFolder(SnapshotFiles):
    """A checkpoint on the first node. SnapshotFiles fetches a file named `FILE@0` from the agent of node 0."""

    folder = ""
    """The checkpoint's folder, relative to the directory of checkpoints."""

    def open(self, name: str) -> OpenFile:
        return super().open(f"{self.folder}/{name}@0")

    def close_files(self) -> None:
        """Do nothing. The files share one connection, so they are closed together with the folder."""


class _Buffer(bytearray):
    def write(self, view: memoryview) -> None:
        self.extend(view)

    def finish(self) -> None:
        """Do nothing. Rank 0 syncs the file when it writes it."""
