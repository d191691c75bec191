"""The journal's events for a drained node, and for a job that moves."""

import msgspec

from zrun.decisions.events import Event, FilesSeen, NodeDrained


def read(text):
    return msgspec.json.decode(text, type=Event)


def test_a_drain_and_its_end_are_read():
    stored = '{"e": "NodeDrained", "node": "n1", "who": "http 10.0.0.1", "undo": true}'
    assert read(stored) == NodeDrained("n1", "http 10.0.0.1", undo=True)


def test_what_a_node_sees_of_a_moving_job_is_read():
    stored = '{"e": "FilesSeen", "node": "n2", "boot": "b2", "attempt": 1, "stamps": {"/last.pt": "9f", "/code": ""}}'
    assert read(stored) == FilesSeen("n2", "b2", 1, {"/last.pt": "9f", "/code": ""})


def test_only_a_node_that_says_so_hands_its_job_over():
    stored = '{"e": "NodeHeard", "node": "n1", "boot": "b1", "doing": "running", "attempt": 1, "seen": 1%s}'
    assert read(stored % ', "leaving_in_s": 30.0, "hands_over": true').hands_over
    assert not read(stored % ', "leaving_in_s": 30.0').hands_over
