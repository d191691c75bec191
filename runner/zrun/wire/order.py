"""Messages from the coordinator to an agent. An order is a desired state, resent until a report confirms it.

The parts of an order come first in this module, the innermost first:

    Order                 all that one node should do
      JobOrder            for each job
        LaunchPlan        run this attempt, with these Peers
        Ending            or end it in this way
        CommonStep        the step at which all nodes stop or save

The messages after `Order` are single requests and replies. `Down` lists all that can be sent.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any

import msgspec

from zrun.core import env
from zrun.wire.blocks import BlockStatus
from zrun.wire.node_check import PairCheck
from zrun.wire.profile import ProfileRequest


class Peer(msgspec.Struct, frozen=True):
    """A node of an attempt and its agent's peer endpoint. Port 0 means that it has none."""

    node: str
    address: str = ""
    port: int = 0
    nproc: int = 0
    """Its number of ranks, if the attempt's nodes differ in that."""
    host: str = ""
    """Nodes with the same host share its memory, and are lost together. Without one, a node is a host of its own."""


class Lease(StrEnum):
    """Whether a node must stop its ranks when its lease expires, because another node may replace it."""

    NONE = "none"
    """Never: the node is not replaced until it has responded."""
    SHARED = "shared"
    """Yes, unless all its peers respond and none of them can reach the coordinator either."""
    STRICT = "strict"
    """Always."""


class LaunchPlan(msgspec.Struct, frozen=True):
    """How one node runs one attempt."""

    attempt: int
    node_rank: int
    nnodes: int
    nproc: int
    """The ranks on this node. With 0, the agent counts: its GPUs (or 1) for `auto` and `gpu`, its cores for `cpu`."""
    master_addr: str
    master_port: int
    """If 0, node rank 0 picks and reports a free port; other nodes wait for it before starting ranks."""
    peers: list[Peer]
    """All nodes of the attempt, this one too, by node rank."""

    cause: str = ""
    """Why the job was restarted. The ranks get it as ZRUN_RESTART_CAUSE."""
    resume: str = "auto"
    """auto | never | a path."""
    fresh: bool = False
    """`--fresh`: ignore snapshots and other runs' checkpoints. In contrast, resume="never" restores nothing at all."""
    committed: int | None = None
    """Step of the job's newest checkpoint. If set, an empty checkpoint directory must be the wrong one."""
    quarantined: list[str] = []
    """The batches and samples that the ranks must avoid, because they have made earlier attempts fail."""

    skip_setup: bool = False
    """This agent has already run the job's `setup` commands, for an earlier attempt."""
    devices: tuple[int, ...] | None = None
    """The local GPUs that the ranks may use; None means all."""
    lease: Lease = Lease.NONE
    warm: bool = False
    """All nodes of a multi-node attempt start without torchrun. They must agree, or torchrun would wait for the rest.
    """
    key: str = ""
    """Authenticates this attempt's agents to each other; filled in when the order is sent."""

    sync_steps: tuple[int, int] | None = None
    """First and last step to synchronize with the device, to locate an asynchronous error."""
    rollback_step: int | None = None
    """The checkpoint to resume from, even if there are newer ones."""
    after_oom: bool = False
    """An earlier attempt ran out of host memory, so zrun holds no extra memory for this one."""
    save_at: int | None = None
    """Save after this step, because an earlier attempt raised an exception before it completed the next step."""
    has_outside_ranks: bool = False
    """An earlier attempt's process group had ranks that belong to no node of this job."""
    requested_attempt: int = 0
    """The latest attempt that the user has requested, or 0 if unknown. All later ones are automatic restarts."""
    late_error: tuple[int, int] | None = None
    """An attempt and a step. If the script has saved its weights there, this attempt must not start over."""
    fatal_risks: list[str] = []
    """The codes of the risks for which the ranks end this attempt; see decisions/job/recovery/fatal_risks.py."""
    fatal_at_restart: list[str] = []
    """Those for which they would end an automatic restart of it."""

    @property
    def has_uneven_nodes(self) -> bool:
        """Whether the nodes have different numbers of ranks. Only then is `Peer.nproc` set."""
        return bool(self.peers and self.peers[0].nproc)

    def same_host_node_ranks(self) -> list[int]:
        """Return the node ranks of the other nodes on this node's host."""
        host = self.peers[self.node_rank].host if self.node_rank < len(self.peers) else ""
        if not host:
            return []
        return [number for number, peer in enumerate(self.peers) if peer.host == host and number != self.node_rank]

    def ranks_of(self, node_rank: int, nproc: int) -> range:
        """Return a node's global ranks. `nproc` is the agent's count of ranks per node, since `self.nproc` may be 0."""
        if not self.has_uneven_nodes:
            return range(node_rank * nproc, (node_rank + 1) * nproc)
        first = sum(peer.nproc for peer in self.peers[:node_rank])
        return range(first, first + self.peers[node_rank].nproc)

    def world_size(self, nproc: int) -> int:
        return self.ranks_of(self.nnodes - 1, nproc).stop


class End(StrEnum):
    """How the processes of an attempt are to be ended."""

    SAVE = "save"
    """All ranks save and stop at a common step. SIGTERM and SIGKILL follow only after `within_s`."""
    TERM = "term"
    """SIGTERM now, SIGKILL after `within_s`."""
    KILL = "kill"
    """SIGKILL now."""


class Ending(msgspec.Struct, frozen=True):
    """How and when a node ends its ranks.

    A preemption with 120 s left may be `Ending(End.SAVE, 120, why, signalled=True, hold_s=22)`. Then:

    - Ranks that can stop at a common step save there. With `signalled`, the script's own handler then gets `signal`.
    - Other ranks train on for up to `hold_s`, in which the script's own next save is expected, and then get `signal`.

    After a fault, the order is End.KILL with `keep`.
    """

    how: End
    within_s: float
    why: str
    """The failure or request that caused this; written to each surviving rank's log."""
    keep: bool = False
    """Ranks may first finish a snapshot and the script's cleanup, because another attempt may follow this failure."""
    signal: str = "TERM"
    """The signal that zrun has received, without `SIG`. The ranks get it in place of SIGTERM."""
    signalled: bool = False
    """A signal or a preemption has caused the ending, and not a request such as `zrun stop`."""
    hold_s: float = 0.0
    """How long `signal` is held back from ranks that cannot stop at a common step."""
    save_s: float = 0.0
    """For a stop that was requested after a fault: how long the kill waits for a save in the script's cleanup."""
    spares_work: bool = False
    """After Ctrl-C at a terminal: `within_s` counts from the script's last work or output."""
    blamed: tuple[int, ...] = ()
    """The ranks whose own failure `why` describes."""


class CommonStep(msgspec.Struct, frozen=True):
    """The step at which all ranks of a multi-node attempt stop or save.

    The coordinator proposes it, since nodes do not know each other's progress. Each node replies with CommonAnswer, and
    the step takes effect once confirmed.
    """

    sequence: int
    """Numbers the proposal, so that a node's answer can be matched to it."""
    step: int = 0
    """0 asks each node for the earliest step at which its ranks can still stop."""
    confirmed: bool = False
    raised: int = 0
    """Number of proposals that arrived too late; each retry proposes a step further ahead."""


class JobOrder(msgspec.Struct, frozen=True):
    """The desired state of one job on one node. Without `run` or `ending`: stay idle and retain the report."""

    run: LaunchPlan | None = None
    """Run this attempt. Ranks that have already exited are not restarted."""
    ending: Ending | None = None
    """End the attempt in `attempt` this way, then be idle."""
    attempt: int = 0
    """The attempt that `ending`, `collect` and `save` refer to."""

    collect: int = 0
    """Put evidence for this incident on disk (before any signal), then report it as collected; 0 = none."""
    save: int = 0
    """Save at the next safe point, a number that grows with each request; 0 = none."""
    release: bool = False
    """The job has finished: clean up and drop it from the next report."""

    why: str = ""
    """The reason for this order, in words for the user."""
    because: int = 0
    """Number of the event that caused this order."""

    common: CommonStep | None = None
    """Set when a multi-node attempt must stop or save at the same step."""
    spare: LaunchPlan | None = None
    """Stay idle with standby workers ready to replace a node. `node_rank` and `peers` are not meaningful here."""
    persist: int = 0
    """Stay idle, and write the job's newest snapshot to disk. A number that grows with each request; 0 = none."""
    succeeded: bool = False
    """With `release`: the job has succeeded."""
    stay: bool = False
    """For a node that is leaving: the job is ending, and may yet need the node's part of a snapshot."""
    persist_early: bool = False
    """With `ending`: write the newest snapshot to disk without waiting for the ranks to save or to exit."""
    blocks: BlockStatus | None = None
    """With `ending`: what all nodes report of the script's cleanup, if anything, and unless the stop is immediate."""
    undo: bool = False
    """With `ending` or `release`: once the ranks have gone, put back the files that they have replaced or deleted."""
    undo_unless_resumed: bool = False
    """With `ending`: the same for a restart after a late error, unless the script has loaded a save."""
    hand_over: bool = False
    """For a node that is leaving: stay, because the job moves, and will ask for the node's snapshot and files."""

    def with_peers(self, peers: list[Peer]) -> "JobOrder":
        """Return a copy whose `run`, if it has one, lists these peers."""
        plan = None if self.run is None else msgspec.structs.replace(self.run, peers=peers)
        return msgspec.structs.replace(self, run=plan)


class JobConfig(msgspec.Struct, frozen=True):
    """The job config that an agent needs; sent with the first order and after each reconnect."""

    job: str
    run_dir: str
    spec: dict[str, Any]
    """JobSpec as JSON (spec/job.py)."""
    env: dict[str, str]
    """The submitter's environment, launcher-owned names taken out."""
    secrets: dict[str, str] = {}
    env_bytes: dict[bytes, bytes] = {}
    """Variables that are not valid UTF-8. `split_binary` moves them here and `merge_binary` moves them back."""
    secret_bytes: dict[bytes, bytes] = {}
    leaves_strays: bool = False
    """After a success, what the script has left running stays. A standing cluster needs its nodes clean instead."""

    def split_binary(self) -> "JobConfig":
        """Return a copy that can be encoded without loss."""
        variables, env_bytes = env.split_binary(self.env)
        secrets, secret_bytes = env.split_binary(self.secrets)
        return msgspec.structs.replace(
            self, env=variables, env_bytes=env_bytes, secrets=secrets, secret_bytes=secret_bytes
        )

    def merge_binary(self) -> "JobConfig":
        variables = env.merge_binary(self.env, self.env_bytes)
        secrets = env.merge_binary(self.secrets, self.secret_bytes)
        return msgspec.structs.replace(self, env=variables, env_bytes={}, secrets=secrets, secret_bytes={})


class Order(msgspec.Struct, frozen=True, tag="order", tag_field="t"):
    """The desired state of all jobs on a node. Agents ignore it unless `boot` is their incarnation id."""

    boot: str
    serial: int
    """Numbers the orders. A report confirms the last one applied as its `order_serial`."""
    jobs: dict[str, JobOrder]
    lease_s: float = 3.0
    """The shortest `restart.lease` of the node's jobs. The coordinator always sets it, so the default is not used."""
    acked: int = 0
    """The newest report serial seen."""


class PeerLists:
    """Keeps a job's peers, which may be thousands, from being repeated in every order over one connection.

    Each end of the connection has one. The coordinator empties a list that equals the one in its previous order, and
    the agent puts it back. A real list is never empty, because it includes the node itself.
    """

    def __init__(self) -> None:
        self._last: dict[str, list[Peer]] = {}

    def omit_unchanged(self, order: Order) -> Order:
        """In the coordinator: empty the lists that the previous order had too."""
        previous = self._last
        self._last = self._lists_in(order)
        # Testing for identity first avoids comparing thousands of peers.
        unchanged = [
            job for job, peers in self._last.items() if previous.get(job) is peers or previous.get(job) == peers
        ]
        return self._with(order, {job: [] for job in unchanged})

    def restore(self, order: Order) -> Order:
        """In the agent: fill the empty lists from the previous order."""
        self._last = {job: peers or self._last.get(job, []) for job, peers in self._lists_in(order).items()}
        return self._with(order, self._last)

    @staticmethod
    def _lists_in(order: Order) -> dict[str, list[Peer]]:
        return {job: job_order.run.peers for job, job_order in order.jobs.items() if job_order.run}

    @staticmethod
    def _with(order: Order, lists: Mapping[str, list[Peer]]) -> Order:
        jobs = {
            job: job_order.with_peers(lists[job]) if job in lists else job_order
            for job, job_order in order.jobs.items()
        }
        return msgspec.structs.replace(order, jobs=jobs)


class Ack(msgspec.Struct, frozen=True, tag="ack", tag_field="t"):
    """Acknowledges report `acked`. The agent's lease runs from when it sent that report."""

    boot: str
    acked: int


class JobConfigs(msgspec.Struct, frozen=True, tag="brief", tag_field="t"):
    jobs: list[JobConfig]


class Stacks(msgspec.Struct, frozen=True, tag="stacks", tag_field="t"):
    """Requests a dump of all of a job's stacks into the directory `into`."""

    job: str
    into: str
    profile: ProfileRequest | None = None
    """Record this profile instead; answered by Profiled."""


class Examine(msgspec.Struct, frozen=True, tag="examine", tag_field="t"):
    """Requests diagnostics for `zrun doctor`; answered by Examined with the same number.

    Empty fields default to the agent's own interpreter and working directory.
    """

    number: int
    python: str = ""
    workdir: str = ""
    folder: str = ""
    check: PairCheck | None = None
    """Run this node check instead of the diagnostics."""
    present: tuple[str, ...] = ()
    identical: tuple[str, ...] = ()
    """With `present`: stamp these paths instead (agent/host/file_stamps.py), and reply with that as the facts."""


class Goodbye(msgspec.Struct, frozen=True, tag="goodbye", tag_field="t"):
    """Rejects an agent, for an invalid or a duplicate name. `why` includes the fix."""

    why: str


class Welcome(msgspec.Struct, frozen=True, tag="welcome", tag_field="t"):
    """Gives an agent that used a one-time join token its credential for reconnecting."""

    credential: str


class TellSecrets(msgspec.Struct, frozen=True, tag="tell-secrets", tag_field="t"):
    """Requests a job's secrets from an agent after a coordinator restart."""

    job: str


class Leave(msgspec.Struct, frozen=True, tag="leave", tag_field="t"):
    """Tells the agent to exit because the embedded coordinator's job has finished."""

    why: str = ""
    exit_code: int | None = None


Down = Order | Ack | JobConfigs | Stacks | Examine | Goodbye | Welcome | TellSecrets | Leave
