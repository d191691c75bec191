"""Jobs on shared nodes: resource accounting, submission order and no double allocation."""

import random
from typing import Any

from zrun.decisions.scheduling.allocation import JobAllocation, ResourceRequest, allocate
from zrun.decisions.scheduling.capacity import GIB, NodeCapacity
from zrun.spec.job import Resources


def nodes(names: str, gpus: int = 8, memory_gib: int = 64, **more: Any) -> list[NodeCapacity]:
    return [NodeCapacity(name, gpus, memory_gib * GIB, **more) for name in names]


def claim(job: str, least: int = 1, most: int = 0, *, hungry: bool = True, **more: Any) -> ResourceRequest:
    need = Resources(gpus=more.pop("gpus", None), memory_bytes=more.pop("memory_gib", 0) * GIB or None)
    return ResourceRequest(job, need, least, most or least, hungry, **more)


def given(found: dict[str, JobAllocation]) -> dict[str, dict[str, Any]]:
    return {job: allocated.nodes for job, allocated in found.items()}


def test_a_job_without_resource_requests_gets_its_nodes_exclusively() -> None:
    found = allocate(nodes("ab"), [claim("one"), claim("two"), claim("three")])
    assert given(found) == {"one": {"a": None}, "two": {"b": None}, "three": {}}
    assert found["three"].why == "a is in use by one; b is in use by two"


def test_two_jobs_share_a_node_and_each_has_gpus_of_its_own() -> None:
    found = allocate(nodes("a"), [claim("one", gpus=4), claim("two", gpus=3), claim("three", gpus=2)])
    assert given(found) == {"one": {"a": (0, 1, 2, 3)}, "two": {"a": (4, 5, 6)}, "three": {}}
    assert found["three"].why == "a has 1 of 8 GPUs free, 2 requested"


def test_memory_is_counted_and_a_job_that_says_nothing_of_gpus_has_them_all() -> None:
    cpu = nodes("a", gpus=0)
    found = allocate(cpu, [claim("one", memory_gib=40), claim("two", memory_gib=40), claim("three", memory_gib=20)])
    assert given(found) == {"one": {"a": None}, "two": {}, "three": {"a": None}}
    assert found["two"].why == "a has 4 GiB of memory left, 40 requested"
    found = allocate(
        nodes("a"), [claim("one", memory_gib=1), claim("two", memory_gib=1, gpus=0), claim("three", gpus=1)]
    )
    assert given(found) == {"one": {"a": None}, "two": {"a": ()}, "three": {}}


def test_an_earlier_job_is_not_overtaken_on_nodes_that_it_waits_for() -> None:
    running = claim("old", hungry=False, nodes_in_use={"a": None})
    found = allocate(nodes("ab"), [running, claim("big", 2), claim("small")])
    assert given(found) == {"old": {"a": None}, "big": {}, "small": {}}
    assert found["small"].why == "a is in use by old; b is reserved for big, which was submitted first"


def test_backfilling_does_not_starve_the_first_job() -> None:
    """It had lost a node, they took what was left: with the node back it gets one after the other."""
    small = claim("small", hungry=False, nodes_in_use={"a": None})
    found = allocate(nodes("abc"), [claim("big", 3), small, claim("next"), claim("last")])
    assert given(found) == {"big": {}, "small": {"a": None}, "next": {}, "last": {}}
    assert "reserved for big, which was submitted first" in found["next"].why
    shared = claim("small", gpus=4, hungry=False, nodes_in_use={"a": (0, 1, 2, 3)})
    found = allocate(nodes("ab"), [claim("big", 2), shared, claim("next", gpus=4)])
    assert given(found)["next"] == {}, "else one of the two would always be there"
    found = allocate(nodes("abcd"), [claim("big", 3), small, claim("next")])
    assert given(found)["next"] == {}
    found = allocate(nodes("abcde"), [claim("big", 3), small, claim("next")])
    assert given(found) == {"big": {"b": None, "c": None, "d": None}, "small": {"a": None}, "next": {"e": None}}


def test_a_later_job_is_backfilled_if_it_takes_nothing_from_an_earlier_one() -> None:
    running = claim("old", hungry=False, nodes_in_use={"a": None})
    found = allocate(
        nodes("abc"), [running, claim("big", 2, exclusion_reason=lambda node: "x" * (node == "c")), claim("small")]
    )
    assert given(found) == {"old": {"a": None}, "big": {"b": None}, "small": {"c": None}}


def test_nobody_waits_for_a_job_that_can_never_fit() -> None:
    found = allocate(nodes("ab"), [claim("huge", 3), claim("greedy", gpus=16), claim("small", 2)])
    assert given(found)["small"] == {"a": None, "b": None}
    assert found["greedy"].why.startswith("each of a, b is in use by small")


def test_a_node_that_is_expected_back_is_waited_for_and_a_closed_one_is_not() -> None:
    here = nodes("a")
    waiting = [claim("big", 2), claim("small")]
    back = NodeCapacity("b", unavailable_reason="not heard since the coordinator began", is_expected_back=True)
    assert given(allocate([*here, back], waiting)) == {"big": {}, "small": {}}
    closed = allocate([*here, NodeCapacity("b", unavailable_reason="is closed: its clock is 40 s ahead")], waiting)
    assert given(closed) == {"big": {}, "small": {"a": None}}
    assert "b is closed: its clock is 40 s ahead" in closed["big"].why


def test_the_only_waiting_job_is_offered_all_nodes_so_it_can_report_what_is_missing() -> None:
    assert given(allocate(nodes("a"), [claim("one", 2)])) == {"one": {"a": None}}


def test_a_job_keeps_what_it_had_and_grows_only_while_nobody_waits() -> None:
    grown = claim("elastic", 1, 3, hungry=False, nodes_in_use={"a": None}, offered_nodes={"a": None, "c": None})
    assert given(allocate(nodes("abc"), [grown])) == {"elastic": {"a": None, "b": None, "c": None}}
    found = allocate(nodes("abc"), [grown, claim("two", 2)])
    assert given(found) == {"elastic": {"a": None}, "two": {"b": None, "c": None}}
    again = claim("one", gpus=2, offered_nodes={"b": (4, 5)})
    assert given(allocate(nodes("ab"), [again])) == {"one": {"b": (4, 5)}}


def test_no_two_jobs_are_ever_given_the_same_gpu_or_more_memory_than_there_is() -> None:
    chance = random.Random(7)
    for _ in range(400):
        rooms = nodes("abcde"[: chance.randint(1, 5)], chance.choice([0, 4, 8]))
        claims: list[ResourceRequest] = []
        held: dict[str, dict[str, Any]] = {}
        for number in range(chance.randint(1, 7)):
            sizes: dict[str, Any] = {
                "gpus": chance.choice([None, 0, 1, 3, 4]),
                "memory_gib": chance.choice([0, 10, 30]),
            }
            claims.append(claim(f"j{number}", chance.randint(1, 3), chance.randint(3, 4), **sizes))
        for _ in range(4):  # jobs begin on what they are given, end, and others come up
            found = allocate(rooms, claims)
            _nothing_twice(rooms, claims, found)
            held = {c.job: found[c.job].nodes for c in claims if len(found[c.job].nodes) >= c.min_nodes}
            claims = [
                ResourceRequest(
                    c.job, c.need, c.min_nodes, c.max_nodes, c.job not in held, held.get(c.job, {}), found[c.job].nodes
                )
                for c in claims
                if chance.random() < 0.8
            ]


def _nothing_twice(rooms: list[NodeCapacity], claims: list[ResourceRequest], found: dict[str, JobAllocation]) -> None:
    for room in rooms:
        here = [c for c in claims if room.node in found[c.job].nodes]
        if any(c.need == Resources() for c in here):
            assert len(here) == 1, (room, here)
        devices = [index for c in here for index in found[c.job].nodes[room.node] or ()]
        assert len(devices) == len(set(devices)), (room, here)
        if room.gpus and any(found[c.job].nodes[room.node] is None for c in here):
            assert not devices, (room, here)
        assert sum(c.need.memory_bytes or 0 for c in here) <= room.memory_bytes
