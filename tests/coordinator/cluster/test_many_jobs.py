"""Several jobs sharing nodes across restarts of a real coordinator process."""

import time
from pathlib import Path
from typing import Any

import pytest

from zrun.spec.job import Resources
from zrun.wire.order import Order
from zrun.wire.report import Doing, NodeReport, Secrets, Vitals


def running(agent: Any, job: str, kit: Any, attempt: int = 1) -> Any:
    """The agent is told to run the job, and says that it does."""
    order = agent.order(job, lambda o: o.run is not None and o.run.attempt == attempt)
    agent.report(job, doing=Doing.RUNNING, attempt=attempt, seen=attempt, rows=kit.rows(3), resumed_step=0)
    return order.run


def state(served: Any, job: str) -> tuple[str, str]:
    found = served.get(f"/api/jobs/{job}")
    return found["state"], found["reason"]


@pytest.mark.long
def test_jobs_share_a_nodes_gpus_and_the_others_queue_in_order(
    serve: Any, agent: Any, kit: Any, tmp_path: Path
) -> None:
    served = serve()
    one = agent(served, node="n1")
    one.vitals = Vitals(gpus=8, memory_bytes=64 << 30)
    one.report()
    jobs = [
        served.submit(kit.spec(name, resources=Resources(gpus=gpus)), tmp_path / f"{name}-0001")
        for name, gpus in (("first", 4), ("second", 3), ("third", 2), ("fourth", 4))
    ]
    first, second, third, fourth = jobs
    assert running(one, first, kit).devices == (0, 1, 2, 3)
    assert running(one, second, kit).devices == (4, 5, 6)
    kit.eventually(lambda: "n1 has 1 of 8 GPUs free, 2 requested" in state(served, third)[1], "the reason")
    assert state(served, third)[0] == "PENDING"
    [node] = served.get("/api/nodes")["nodes"]
    assert (node["state"], node["jobs"]) == ("ok", [first, second])
    served.post(f"/api/jobs/{first}/stop", {"now": True})
    one.order(first, lambda o: o.ending is not None)
    one.report(first, doing=Doing.IDLE, attempt=1, seen=1)
    assert running(one, third, kit).devices == (0, 1), "it came before the fourth"
    assert state(served, second)[0] == "RUNNING"
    kit.eventually(lambda: "3 of 8 GPUs free, 4 requested" in state(served, fourth)[1], "the reason")


@pytest.mark.long
def test_allocations_survive_a_coordinator_kill_and_are_not_duplicated(
    serve: Any, agent: Any, kit: Any, tmp_path: Path
) -> None:
    served = serve()
    one, two = agent(served, node="n1"), agent(served, node="n2", boot="b2")
    one.report()
    two.report()
    first = served.submit(kit.spec("first"), tmp_path / "first-0001")
    running(one, first, kit)
    second = served.submit(kit.spec("second"), tmp_path / "second-0001")
    running(two, second, kit)
    third = served.submit(kit.spec("third"), tmp_path / "third-0001")
    served.kill()
    served.start(served.port)
    assert [state(served, job)[0] for job in (first, second, third)] == ["RUNNING", "RUNNING", "PENDING"]
    two.connect()  # the second job ended while nobody listened
    two.report(second, doing=Doing.FINISHED, attempt=1, seen=1, rows=kit.rows(9, flags=kit.RowFlag.FINISHED))
    kit.eventually(lambda: state(served, second)[0] == "SUCCEEDED", "the end that nobody heard")
    two.order(second, lambda o: o.release)
    del two.jobs[second]
    two.report()
    assert two.order(third, lambda o: o.run is not None).run.attempt == 1
    one.connect()
    one.report()
    assert state(served, first)[0] == "RUNNING"
    orders = [m for m in one.heard if isinstance(m, Order) and third in m.jobs]
    assert orders == []


@pytest.mark.long
def test_secrets_come_back_from_an_agent_before_another_node_runs_the_job(
    serve: Any, agent: Any, kit: Any, tmp_path: Path
) -> None:
    served = serve()
    nodes = [agent(served, node=f"n{number}", boot=f"b{number}") for number in (1, 2, 3)]
    for node in nodes[:2]:
        node.report()
    body = {"secrets": {"KEY": "hunter22"}}
    spec = kit.spec(nodes_min=2, nodes_max=2, secrets=["KEY"], restart=kit.SHORT_LEASE)
    job = served.submit(spec, tmp_path / "toy-0001", **body)
    for node in nodes[:2]:
        running(node, job, kit)
        assert node.configs[job].secrets == {"KEY": "hunter22"}
    served.kill()
    served.start(served.port)
    one, two, three = nodes
    for node in (one, two):
        node.connect(secrets_held=[job])
        node.report()
    assert served.get(f"/api/jobs/{job}")["secrets_missing"] == ["KEY"]
    two.close()
    three.connect()
    three.report()
    one.order(job, lambda o: o.ending is not None)
    one.report(job, doing=Doing.IDLE, attempt=1, seen=1, collected=1)
    three.report()
    kit.eventually(lambda: state(served, job)[0] in {"STARTING", "RECOVERING"}, "the next attempt")
    assert three.read(2.0) is None or job not in three.configs, "not before the secret is here"
    one.say(Secrets(job, {"KEY": "hunter22", "PATH": "/evil"}))
    three.order(job, lambda o: o.run is not None)
    assert three.configs[job].secrets == {"KEY": "hunter22"}
    assert served.get(f"/api/jobs/{job}")["secrets_missing"] == []
    assert b"hunter22" not in (served.home / "journal.db").read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("what", ["clock", "disk"])
def test_nothing_begins_on_a_node_that_is_not_fit(serve: Any, agent: Any, kit: Any, tmp_path: Path, what: str) -> None:
    served = serve()
    one = agent(served, node="n1")
    told = {"clock": "s ahead of the coordinator's", "disk": "no room on /dev/shm"}[what]
    vitals = Vitals(unfit="no room on /dev/shm" if what == "disk" else "")

    def reason() -> str:
        one.serial += 1
        at = time.time() + (1000.0 if what == "clock" else 0.0)
        one.say(NodeReport("n1", one.boot, one.serial, one.obeyed, {}, vitals, at))
        return str(served.get("/api/nodes")["nodes"][0]["reason"])

    kit.eventually(lambda: told in reason(), "the reason")
    job = served.submit(kit.spec(), tmp_path / "toy-0001")
    kit.eventually(lambda: told in state(served, job)[1], "the reason in the job")
    one.report()
    running(one, job, kit)
