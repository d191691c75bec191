"""A job's saved state, which lets a restart skip replaying earlier events.

It is only a cache. The journal is authoritative, and saved states with a different schema are discarded.
"""

import hashlib
import re
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from zrun.coordinator.nodes.event_summary import EventSummary
from zrun.decisions.events import Submitted
from zrun.decisions.job.state import Job

EVENTS_PER_SAVE: Final = 1000
"""Events of a live job between two saved states."""
AFTER_END_S: Final = 10.0
"""Delay before a finished job's final saved state, so that late reports are included."""


@dataclass(slots=True)
class SavedState:
    """The parts of a `JobRecord` that a replay would rebuild."""

    opened: tuple[int, float, str]
    """The submission's number in the journal, its time on the state machine's clock, and its RFC 3339 timestamp."""
    submitted: Submitted
    job: Job
    """The state of the job's state machine."""
    told: EventSummary
    """A summary of the events that the state machine has received, such as each node's last journaled state."""
    walls: dict[float, str]
    """The RFC 3339 timestamp at which each attempt or incident began, by its time on the state machine's clock."""
    clock_from: float
    """The Unix time from which max_duration counts."""


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(SavedState)


def schema_hash() -> str:
    """Hash the zrun version and the saved state schema, ignoring the memory addresses in function reprs."""
    from importlib.metadata import version  # only now, because a short job saves no state

    schema = f"{version('zrun')} {msgspec.inspect.type_info(SavedState)}"
    schema = re.sub(r" at 0x[0-9a-f]+", "", schema)
    return hashlib.sha256(schema.encode()).hexdigest()[:16]


def encode_state(saved_state: SavedState) -> bytes:
    """Serialize the state without the list of peers in each node's last order.

    With 1,000 nodes, that would be 1,000 copies of one list. `decode_state` takes it from the attempt instead.
    """
    job = saved_state.job
    nodes = {name: replace(node, order=node.order and node.order.with_peers([])) for name, node in job.nodes.items()}
    return _encoder.encode(replace(saved_state, job=replace(job, nodes=nodes)))


def decode_state(state: bytes) -> SavedState:
    """Read a state, and put the peers back into its orders. Raises msgspec.ValidationError or DecodeError."""
    saved_state = _decoder.decode(state)
    attempts = {attempt.number: attempt for attempt in saved_state.job.attempts}
    for node in saved_state.job.nodes.values():
        if node.order is not None and node.order.run is not None:
            node.order = node.order.with_peers(attempts[node.order.run.attempt].assignment_index.peers)
    return saved_state
