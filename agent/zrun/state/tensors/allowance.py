"""A rank's side of its node's host memory budget, which the agent decides (zrun.agent.decisions.memory_budget).

The agent's limits are a moment old, and without an agent there are none. So a rank also checks the free memory itself.

zrun holds memory for two uses: snapshots, and the *staging* buffers from which checkpoints are written. It also leaves
room for the script's own saves, which may gather the whole state on one host. That room is the *save reserve*.

A host normally runs one node of the job. If it runs several, each counts an equal part of its free memory.
"""

from collections.abc import Collection

from zrun.core import env
from zrun.core.host.memory import MAX_SHARE, free_memory, read_memory, slurm_allocation
from zrun.core.ipc.heartbeat import RankMemory
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.peer_snapshots import Peers
from zrun.state.tensors.save_reserve import StateSizes, reserve_bytes

_heartbeats: list[HeartbeatWriter] = []
"""This rank's heartbeat block, in which the agent publishes the limits. Empty without an agent."""
_save_reserve_bytes = 0
"""The room to leave for one save of the script."""
_gathered_bytes = 0
"""The part of `_save_reserve_bytes` that the framework's sharded checkpoints would not need."""
_saves_shards: bool | None = None
"""Whether the framework's checkpoints leave the optimizer's state sharded. None without a framework."""
_is_streamed = False
"""Whether they copy the optimizer's state to the host one tensor at a time."""


def connect(heartbeat: HeartbeatWriter | None) -> None:
    """Follow the limits in this heartbeat block from now on."""
    _heartbeats[:] = [] if heartbeat is None else [heartbeat]


def nodes_on_host() -> int:
    """Return how many of the job's nodes share this host."""
    return 1 + len(Peers.from_json(env.get(env.PEERS)).siblings)


def allowed_bytes(use: RankMemory, allocated: int = 0) -> int:
    """How much the ranks of this node may hold together for `use`.

    What they have `allocated` for it counts as free, so that the answer does not depend on who asks first.
    """
    nodes = nodes_on_host()
    own_limit = int(MAX_SHARE * (free_memory() // nodes + allocated))
    if not _heartbeats or (agent_limit := _heartbeats[0].memory_limit(use)) is None:
        return own_limit
    return max(0, min(own_limit, agent_limit - _reserve_shortfall(_heartbeats[0]) // nodes))


def _reserve_shortfall(heartbeat: HeartbeatWriter) -> int:
    """Return how much of the host's save reserve the agent has not left free, as it may not know the size yet.

    If a save needs 10 GB and the agent has left 4 GB, that is 6 GB. Each of two nodes on the host then gets 3 GB less.
    """
    left_for_saves = heartbeat.memory_limit(RankMemory.CONSOLIDATED)
    if left_for_saves is None:
        return 0
    return max(0, _save_reserve_bytes - left_for_saves)


def describe_remedy(missing: int) -> str:
    """Return what the user can do if `missing` more bytes are needed than are allowed."""
    more_memory = "a larger --mem" if slurm_allocation() else "more host memory"
    # Suggest sharded saves only if they would free enough for all nodes of this host.
    if missing * nodes_on_host() <= _gathered_bytes:
        return (
            f"zrun leaves {_save_reserve_bytes >> 20} MiB free for the script's saves, which gather the state on "
            f"this node. Use sharded saves (FSDP's state_dict_type), or give the job {more_memory}"
        )
    return f"Give the job {more_memory}"


def is_wanted_back(use: RankMemory) -> bool:
    """Whether the agent asks the ranks to free this memory, because the training needs the room."""
    return bool(_heartbeats) and _heartbeats[0].must_release_memory(use)


def report_staged(size: int) -> None:
    """Tell the agent the size of the staging buffers. It sees the snapshots' files for itself."""
    if _heartbeats:
        _heartbeats[0].put_staged_bytes(size)


def expect_saves(*, in_shards: bool, is_streamed: bool = False) -> None:
    """Say, before a framework's training, how its checkpoints treat the optimizer's state; see `reserve_bytes`."""
    global _saves_shards, _is_streamed  # noqa: PLW0603 - one budget per process
    _saves_shards = in_shards
    _is_streamed = is_streamed


def report_state(sizes: StateSizes, node_ranks: Collection[int]) -> None:
    """From now on leave room for what a save of the script copies to this host. So does the agent."""
    global _save_reserve_bytes, _gathered_bytes  # noqa: PLW0603 - one budget per process
    node_memory = read_memory().limit
    _save_reserve_bytes = reserve_bytes(
        sizes, node_ranks, node_memory, saves_shards=bool(_saves_shards), is_streamed=_is_streamed
    )
    _gathered_bytes = 0
    if _saves_shards is False:  # only a framework that gathers its state can be switched to sharded saves
        _gathered_bytes = _save_reserve_bytes - reserve_bytes(sizes, node_ranks, node_memory, saves_shards=True)
    if _heartbeats:
        _heartbeats[0].put_state_bytes(_save_reserve_bytes)
