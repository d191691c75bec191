"""Choosing between standbys and torchrun, with a shim client that only records requests."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from zrun.agent.decisions import events as e
from zrun.agent.host.networks import GLOO, NCCL
from zrun.agent.launch.launch_config import LaunchConfig
from zrun.agent.launch.ranks import RankLauncher
from zrun.agent.launch.standby_environment import rank_variables
from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.shim.client import KeepaliveThread, ShimClient
from zrun.core.run_dir import ANY_NODE_RANK, NO_PRELOAD, WANTED, RunFolder
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan, Peer

PLAN = LaunchPlan(
    attempt=2,
    node_rank=0,
    nnodes=2,
    nproc=2,
    master_addr="10.0.0.1",
    master_port=0,
    peers=[Peer("a"), Peer("b")],
    warm=True,
)


class Told(ShimClient):
    """`orders`: what a shim would have been told."""

    def __init__(self) -> None:
        beats = KeepaliveThread()
        beats.close()
        super().__init__(beats, lambda _: None)
        self.orders: list[dict[str, Any]] = []

    def _send(self, order: dict[str, Any]) -> None:
        self.orders.append(order)

    def taken(self) -> list[str]:
        """What was ordered since the last time."""
        taken, self.orders = self.orders, []
        return [str(order["do"]) for order in taken]


class Node:
    def __init__(self, folder: Path, plan: LaunchPlan = PLAN) -> None:
        self.shim, self.ranks = Told(), RankLauncher("toy", folder)
        where = AttemptPaths(RunFolder(folder / "run"), "toy", "a", plan.attempt, "0123456789ab")
        first = 2 * plan.node_rank
        self.start = LaunchConfig(JobSpec(name="toy", run=["t.py"]), plan, where, {"A": "b"}, [first, first + 1], 20001)

    def begin(self) -> str:
        return self.ranks.start(self.shim, self.start)

    def says(self, kind: str, rank: int = 0, **more: Any) -> e.NodeEvent | None:
        line = {"said": kind, "rank": rank, "pid": 100 + rank, "left_out": "", "why": "it ended", "error": "port 20001"}
        return self.ranks.handle_message(self.shim, line | more)

    def get_ready(self) -> list[e.NodeEvent | None]:
        return [self.says("standby-ready", rank) for rank in self.start.ranks]


def test_multi_node_standbys_become_ranks_and_the_store_is_reported_once_it_listens(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.begin()
    node.get_ready()
    assert node.says("activated") == e.Launched([0, 1], 20001)
    node.ranks.prepare(node.shim)
    assert all(isinstance(event, e.StandbyReady) for event in node.get_ready())
    node.shim.taken()
    assert node.begin() == "standbys"
    (order,) = node.shim.orders
    assert (order["do"], order["host"], order["port"]) == ("activate", "", 20001)


def test_a_node_without_standbys_makes_them_and_starts_the_ranks_when_all_are_ready(tmp_path: Path) -> None:
    node = Node(tmp_path, replace_plan(node_rank=1, master_port=20001))
    assert node.begin() == "standbys, once they are ready"
    assert all({WANTED, NO_PRELOAD} <= {*order["argv"]} for order in node.shim.orders if order["do"] == "standby")
    assert node.shim.taken() == ["drop-standbys", "standby", "standby"]
    assert node.says("standby-ready", 2) is None
    assert node.shim.taken() == []
    assert node.says("standby-ready", 3) is None
    (order,) = node.shim.orders
    assert (order["do"], order["port"], [*map(int, order["ranks"])]) == ("activate", 0, [2, 3])
    assert node.says("activated") is None, "the store is elsewhere"


def replace_plan(**fields: Any) -> LaunchPlan:
    return LaunchPlan(**{name: getattr(PLAN, name) for name in PLAN.__struct_fields__} | fields)


def test_an_attempt_that_is_ended_before_its_standbys_are_ready_never_starts(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.begin()
    node.ranks.cancel_activation()
    node.shim.taken()
    assert all(isinstance(event, e.StandbyReady) for event in node.get_ready())
    assert node.shim.taken() == []
    assert node.begin() == "standbys", "the next attempt has them"


def test_an_import_that_a_standby_must_skip_is_skipped_by_the_next_one_but_not_forever(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.begin()
    node.shim.taken()
    assert node.says("standby-gone", 1, left_out="wandb") is None
    assert node.shim.taken() == ["standby"]
    assert "wandb" in (tmp_path / "modules-left-out.txt").read_text()
    events = [node.says("standby-gone", 1) for _ in range(7)]
    assert events[:-1] == [None] * 6
    refused = events[-1]
    assert isinstance(refused, e.LaunchRefused)
    assert "cannot start a standby worker (rank 1: it ended)" in str(refused.failure.message)


def test_a_port_in_use_is_never_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zrun.agent.launch.torchrun.free_port", lambda: 20002)
    node = Node(tmp_path)
    node.begin()
    node.get_ready()
    assert node.says("not-activated") is None
    node.get_ready()
    assert node.says("activated") == e.Launched([0, 1], 20002)


def test_a_rank_of_the_second_node_gets_torchruns_environment(tmp_path: Path) -> None:
    node = Node(tmp_path, replace_plan(node_rank=1, master_port=20001))
    found = rank_variables("toy", node.start, 3)
    names = ("RANK", "LOCAL_RANK", "GROUP_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "MASTER_ADDR")
    assert [found[name] for name in names] == ["3", "1", "1", "4", "2", "2", "10.0.0.1"]


def test_a_single_node_or_first_attempt_uses_torchrun_without_standbys(tmp_path: Path) -> None:
    for plan in (replace_plan(nnodes=1, warm=False), replace_plan(attempt=1, warm=False)):
        node = Node(tmp_path, plan)
        assert node.begin() == "torchrun"
        assert node.shim.taken() == ["drop-standbys", "spawn"]


def importing(folder: Path, plan: LaunchPlan) -> Node:
    """A node whose attempt ends while the standby of rank 1 is still importing."""
    node = Node(folder, plan)
    node.begin()
    node.get_ready()
    node.shim.taken()
    node.ranks.prepare(node.shim)
    assert not any(WANTED in order["argv"] for order in node.shim.orders)
    node.says("standby-started", 1)
    node.says("standby-ready", 0)
    assert sorted(node.ranks.all_standby_pids) == [100, 101], "the memory budget counts both"
    node.ranks.cancel_activation()
    node.shim.taken()
    assert node.begin() == "standbys, once they are ready"
    assert node.shim.taken() == ["hurry-standbys"]
    return node


@pytest.mark.parametrize("plan", [PLAN, replace_plan(nnodes=1, warm=False)])
def test_a_restart_hurries_the_standbys_that_are_importing_and_waits_for_them(tmp_path: Path, plan: LaunchPlan) -> None:
    node = importing(tmp_path, plan)
    node.says("standby-ready", 1)
    assert node.shim.taken() == ["activate"]
    assert node.ranks.all_standby_pids == []


def test_a_single_node_uses_torchrun_if_a_hurried_standby_dies_or_never_gets_ready(tmp_path: Path) -> None:
    node = importing(tmp_path, replace_plan(nnodes=1, warm=False))
    assert node.says("standby-gone", 1) is None
    assert node.shim.taken() == ["drop-standbys", "spawn"]
    node = importing(tmp_path, replace_plan(nnodes=1, warm=False))
    node.ranks.cancel_activation()
    assert node.begin() == "torchrun"


@pytest.mark.parametrize("plan", [PLAN, replace_plan(nnodes=1, warm=False)])
def test_a_restart_does_not_wait_for_a_second_try_at_preloading(tmp_path: Path, plan: LaunchPlan) -> None:
    node = importing(tmp_path, plan)
    node.says("standby-gone", 1, left_out="wandb")
    (order,) = node.shim.orders
    assert (order["do"], order["rank"], NO_PRELOAD in order["argv"]) == ("standby", 1, True)


def as_spare(node: Node, **environment: str) -> LaunchConfig:
    """What is known before the node has an assignment."""
    plan = replace_plan(attempt=1, nnodes=1, peers=[], master_addr="")
    return replace(node.start, plan=plan, environment=node.start.environment | environment, ranks=[0, 1], port=0)


def test_a_spares_standbys_become_the_ranks_of_its_assigned_node_rank(tmp_path: Path) -> None:
    node = Node(tmp_path, replace_plan(node_rank=1, master_port=20001))
    node.start = replace(node.start, environment={"A": "b", GLOO: "eth0", NCCL: "=eth0"})
    node.ranks.prepare_spare(node.shim, as_spare(node, **{GLOO: "", "ZRUN_ATTEMPT": "0"}))
    made = [order for order in node.shim.orders if order["do"] == "standby"]
    assert [order["rank"] for order in made] == [0, 1]
    assert all(ANY_NODE_RANK in order["argv"] for order in made)
    assert [order["env"]["LOCAL_RANK"] for order in made] == ["0", "1"]
    assert not {"RANK", "WORLD_SIZE", "GROUP_RANK"} & made[0]["env"].keys(), "nobody knows them yet"
    assert all(isinstance(node.says("standby-ready", rank), e.StandbyReady) for rank in (0, 1))
    node.shim.taken()
    assert node.begin() == "standbys"
    (order,) = node.shim.orders
    assert (order["do"], order["first"], [*map(int, order["ranks"])]) == ("activate", 2, [2, 3])
    assert json.loads(order["ranks"]["3"])["env"]["RANK"] == "3"


def test_a_spare_replaces_standbys_that_are_not_ready_or_have_another_world_size(tmp_path: Path) -> None:
    for environment, ready in (({}, [0]), ({"A": "c"}, [0, 1])):
        node = Node(tmp_path, replace_plan(node_rank=1, master_port=20001))
        node.ranks.prepare_spare(node.shim, as_spare(node, **environment))
        for rank in ready:
            node.says("standby-ready", rank)
        assert node.begin() == "standbys, once they are ready"


@pytest.mark.parametrize("plan", [PLAN, structs.replace(PLAN, nnodes=1, warm=False)])
def test_after_an_oom_the_ranks_start_with_torchrun_although_standbys_are_ready(tmp_path, plan):
    node = Node(tmp_path, plan)
    node.begin()
    node.ranks.prepare(node.shim)
    node.get_ready()
    node.shim.taken()
    node.start = replace(node.start, plan=structs.replace(plan, after_oom=True))
    assert node.begin() == "torchrun"
    assert node.shim.taken() == ["drop-standbys", "spawn"]
