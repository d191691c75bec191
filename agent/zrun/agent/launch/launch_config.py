"""Describes the start of one attempt's ranks on this node, and says whether it may use standbys or torchrun.

On several nodes, all use standbys or none does, because torchrun's agents would wait for the others forever. So the
coordinator decides for all of them. If it chooses standbys, its plan is called *warm*.
"""

from dataclasses import dataclass

from zrun.agent.decisions import events as e
from zrun.agent.launch.torchrun import AttemptPaths
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan


@dataclass(frozen=True, slots=True)
class LaunchConfig:
    """Everything needed to start one attempt's ranks on this node. `port` is the rendezvous store's."""

    spec: JobSpec
    plan: LaunchPlan
    paths: AttemptPaths
    environment: dict[str, str]
    ranks: list[int]
    port: int
    workdir_shadows_stdlib: bool = False
    """For example, the working directory has a `random.py`."""

    @property
    def must_use_standbys(self) -> bool:
        """Whether torchrun is ruled out on all nodes. The first case that applies decides:

        - A command that runs once per node needs nothing of torchrun, and srun's tasks must not get its variables: yes.
        - After an OOM, the job is to run as it would under torchrun: no.
        - The coordinator has chosen a warm start: yes.
        - zrun has taken over a launch on one node, and makes up for that delay by skipping torchrun's slow start: yes.
        """
        spec = self.spec
        if spec.once_per_node or spec.nodes_are_srun_tasks:
            return True
        if self.plan.after_oom:
            return False
        is_taken_over = spec.torchrun is not None and spec.torchrun.taken_over
        return self.plan.warm or (is_taken_over and spec.nodes_max == 1 and spec.wants_standbys)

    @property
    def may_use_standbys(self) -> bool:
        """A job's only node need not agree with others, so it can use its standbys even if the plan is not warm."""
        return self.must_use_standbys or (self.plan.nnodes == 1 and not self.plan.after_oom)

    @property
    def advertised_port(self) -> int:
        """The store's port if this node hosts it for other nodes, otherwise 0."""
        return self.port if self.plan.nnodes > 1 and self.plan.node_rank == 0 else 0

    @property
    def store_address(self) -> tuple[str, int]:
        """Where this node hosts the rendezvous store. No host means all addresses, and port 0 means no store."""
        if self.spec.once_per_node:
            return "", 0  # the port stays free for the command's own launches
        # A single node listens only on its own address, unless the job was started with torchrun's command line.
        if self.plan.nnodes == 1 and self.spec.torchrun is None:
            return self.plan.master_addr, self.port
        if self.plan.node_rank == 0:
            return "", self.port
        return "", 0

    def make_launched_event(self) -> e.Launched:
        """Return the event that tells the node's state machine of this launch."""
        return e.Launched(self.ranks, self.advertised_port)
