"""Decides when the agent collects the ranks' stacks for an incident, and how long that may take.

The coordinator's order names an incident, for which the agent then takes the stacks while the ranks still live.
Incidents are numbered from 1, so 0 stands for none.
"""

from typing import Final

from zrun.agent.decisions import events as e
from zrun.agent.decisions.actions import Collect
from zrun.agent.decisions.state import NodeState
from zrun.core.diagnosis.user_code import format_call

COLLECT_LIMIT_S: Final = 4.0
COLLECT_BEFORE_KILL_S: Final = 0.8
"""Time left for diagnostics after a kill is ordered. The cause is known by then, so recovery has priority."""


def drive_collect(state: NodeState) -> None:
    """Give up a collection that is out of time, and begin one for a newer incident that the order names."""
    if state.collecting_incident and state.now >= state.collect_until:
        collect_ended(state, e.CollectEnded(state.collecting_incident))
    incident = state.order.collect if state.order else 0
    if incident > max(state.last_collected_incident, state.collecting_incident):
        state.collecting_incident = incident
        state.collect_shortened = False
        state.collect_until = state.now + COLLECT_LIMIT_S
        state.pending_actions.append(Collect(incident, f"evidence for incident {incident}"))


def shorten_collection(state: NodeState) -> None:
    """Leave a running collection only a moment, because the ranks' kill is waiting for it."""
    if state.collecting_incident and not state.collect_shortened:
        state.collect_shortened = True
        state.collect_until = min(state.collect_until, state.now + COLLECT_BEFORE_KILL_S)


def collect_ended(state: NodeState, event: e.CollectEnded) -> None:
    """Store what each rank's stack has shown, and mark the collection as done."""
    incident = event.incident
    for rank, worker in state.record.ranks.items():
        # A rank for which this collection has found no line of the script keeps the one from an earlier collection.
        worker.where = event.user_lines.get(rank, worker.where)
        worker.loader_where = event.loader_lines.get(rank)
        worker.in_save = rank in event.saving_ranks
        if rank in event.user_lines:
            worker.library_call = event.calls.get(rank)
            worker.working = rank in event.working_ranks
    # 0 is no incident: the stacks were taken of processes that linger after their script has finished.
    if incident == 0:
        state.record.linger_dump_done = state.record.linger_dump_requested
        lines = {rank: format_call(line, event.calls.get(rank)) for rank, line in event.user_lines.items()}
        state.record.linger_places = event.calls | lines
    elif incident == state.collecting_incident:  # otherwise it was given up, or replaced by a newer collection
        state.last_collected_incident = incident
        state.collecting_incident = 0
