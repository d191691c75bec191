"""Forgets the finished jobs whose runs the user has deleted. A missing run directory alone may be an unmounted disk.

`zrun rm` and `zrun clean` send the command `forget`, which no job machine sees. It is journaled, so that a replay drops
the job again. If the command cannot be sent, they leave a marker in place of the run directory, for startup.py.
"""

from typing import Final

from zrun.coordinator.cluster.state import ClusterState

FORGET: Final = "forget"


def drop_job(state: ClusterState, name: str) -> None:
    """Apply the command. A node that still reports the job is then told to release it, like any unknown one."""
    if name not in state.jobs:  # a damaged event has isolated it
        return
    state.unfinished_jobs.pop(name, None)  # today's rules may not have ended it in a replay
    for node in state.order_book.nodes:
        state.order_book.withdraw(node, name)
    state.forget(name)
