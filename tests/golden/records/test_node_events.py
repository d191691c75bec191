"""The journal's events for a drained node."""

import msgspec

from zrun.decisions.events import Event, NodeDrained


def read(text):
    return msgspec.json.decode(text, type=Event)


def test_a_drain_and_its_end_are_read():
    stored = '{"e": "NodeDrained", "node": "n1", "who": "http 10.0.0.1", "undo": true}'
    assert read(stored) == NodeDrained("n1", "http 10.0.0.1", undo=True)
