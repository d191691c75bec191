"""Node selection for an attempt, and the reasons why nodes are ineligible."""

from typing import Any

import pytest
from tests.decisions.playbook import spec_of

from zrun.decisions.job.membership.placement import choose_nodes, choose_spares
from zrun.decisions.job.state import Member
from zrun.spec.job import JobSpec, Placement
from zrun.wire.report import Doing


def node(name: str, **more: Any) -> Member:
    return Member(name, boot=f"{name}1", **({"fresh": True} | more))


def test_many_ineligible_nodes_are_counted_by_their_obstacle() -> None:
    away = [node(f"away{number}", fresh=False) for number in range(30)]
    unfit = [node(f"unfit{number}", unfit=f"error {number}") for number in range(5)]
    reason = choose_nodes([node("a"), *unfit, *away], spec_of(nodes=36)).reason
    assert reason.startswith("waiting for 35 more nodes: 1 of 36 ready (each of 30 nodes has not reconnected since")
    assert reason.endswith("; one node could not start this job: error 2; 2 more for other reasons)")


def test_initial_node_ranks_are_assigned_by_name() -> None:
    assert choose_nodes([node("b"), node("a")], spec_of(nodes=2)).nodes == ("a", "b")


def test_a_node_keeps_its_rank_where_it_can() -> None:
    assert choose_nodes([node("a"), node("b"), node("c")], spec_of(nodes=2), ("c", "x", "a")).nodes == ("c", "a")


def test_placement_uses_available_nodes_up_to_the_requested_count() -> None:
    spec = JobSpec(name="x", run=["t.py"], nodes_min=1, nodes_max=2)
    assert choose_nodes([node("a"), node("b"), node("c")], spec).nodes == ("a", "b")
    assert choose_nodes([node("c")], spec).nodes == ("c",)


@pytest.mark.parametrize(
    ("more", "why"),
    [
        ({"gone": "busy with llama-1234"}, "a is unavailable: busy with llama-1234"),
        ({"silent": True}, "a is not responding"),
        ({"fresh": False}, "a has not reconnected since the coordinator started"),
        ({"leaving_in_s": 9.0}, "a is leaving or has left"),
        ({"doing": Doing.STOPPING}, "a is still stopping"),
        (
            {"stuck": ("process 7 cannot be killed",)},
            "a has a process that could not be killed and may hold GPUs and ports: process 7 cannot be killed",
        ),
    ],
)
def test_an_ineligible_node_is_reported_with_the_reason(more: dict[str, Any], why: str) -> None:
    placement = choose_nodes([node("a", **more)], spec_of())
    assert placement.nodes == ()
    assert placement.reason == f"waiting for 1 more node: 0 of 1 ready ({why})"


def test_hosts_and_exclude_are_obeyed() -> None:
    spec = spec_of(placement=Placement(hosts=["a", "b"], exclude=["a"]))
    assert choose_nodes([node("a"), node("b"), node("c")], spec).nodes == ("b",)
    assert (
        "a is in placement.exclude; c is not among placement.hosts" in choose_nodes([node("a"), node("c")], spec).reason
    )


def test_a_pod_is_known_by_the_machine_below_it_too() -> None:
    pods = [node("llama-agents-0-0", labels={"host": "gpu-1"}), node("llama-agents-0-1", labels={"host": "gpu-2"})]
    assert choose_nodes(pods, spec_of(placement=Placement(hosts=["gpu-2"]))).nodes == ("llama-agents-0-1",)
    assert choose_nodes(pods, spec_of(placement=Placement(exclude=["gpu-1"]))).nodes == ("llama-agents-0-1",)


def test_a_replacement_takes_the_lost_nodes_rank() -> None:
    here = [node("a"), node("c"), node("d")]
    assert choose_nodes(here, spec_of(nodes=3), ("a", "b", "c")).nodes == ("a", "d", "c")


def test_a_spare_comes_before_other_newcomers() -> None:
    here = [node("a"), node("c"), node("d")]
    assert choose_nodes(here, spec_of(nodes=2), ("a", "b"), ("d",)).nodes == ("a", "d")


def test_without_a_newcomer_the_world_shrinks_and_says_so() -> None:
    spec = JobSpec(name="x", run=["t.py"], nodes_min=2, nodes_max=4)
    placement = choose_nodes([node("a"), node("c")], spec, ("a", "b", "c"))
    assert (placement.nodes, placement.reason) == (("a", "c"), "on a, c (2 of up to 4 nodes)")


def test_spares_are_limited_to_the_requested_count_and_stay_spares() -> None:
    here = [node(name) for name in "abcde"]
    spec = spec_of(nodes=1, placement=Placement(spares=2))
    assert choose_spares(here, spec, ("a",), ()) == ("b", "c")
    assert choose_spares(here, spec, ("a",), ("e", "d")) == ("d", "e")
    assert choose_spares(here, spec_of(), ("a",), ("e",)) == ()


def test_labels_are_obeyed_and_missing_ones_named() -> None:
    spec = spec_of(placement=Placement(labels={"zone": "a"}))
    assert choose_nodes([node("n", labels={"zone": "a", "rack": "7"})], spec).nodes == ("n",)
    assert (
        "n has the label zone=b, but placement.labels requires zone=a"
        in choose_nodes([node("n", labels={"zone": "b"})], spec).reason
    )
    assert "n has no label zone" in choose_nodes([node("n")], spec).reason


def test_a_node_without_the_named_interface_is_not_placed() -> None:
    spec = spec_of(nodes=2, placement=Placement(interface="ib0"))
    placement = choose_nodes(
        [node("a", networks={"ib0": "10.1.0.1/24"}), node("b", networks={"eth0": "10.0.0.2/24"})], spec
    )
    assert "b has no network interface ib0 with an address (it has eth0)" in placement.reason
