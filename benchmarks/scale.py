"""Measures a coordinator with thousands of agents: CPU time per report, and order latency.

    python -m benchmarks.scale [--agents 4000] [--nodes-per-job 100] [--seconds 20] [--lease 60]
    python -m benchmarks.scale --graceful-stop
    python -m benchmarks.scale --start

A real coordinator serves simulated agents (simulated_agents.py), each with 8 ranks and its own socket. Half of the CPU
time is machine overhead, so it is also given relative to a baseline: the same web server discarding the same reports.
Agents report at the usual rate for the lease; unlike real ones, they never slow down.
 `false_restarts` counts attempts lost to expired leases.
`--graceful-stop` instead stops one job of 200 nodes and one of 2,000 at a common step, each on a new coordinator. The
targets are an agreement within 5 s, and at most 15 times the coordinator's CPU time for 10 times the nodes.
`--start` instead gives the coordinator's CPU time from the submission of one job of 100 or 1,000 nodes until it runs.
The agents either are there before the job is submitted, as in a standing cluster, or join it, as under Slurm.
Requires `ulimit -n` above the number of agents.
"""

import asyncio
import contextlib
import functools
import json
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click
import httpx2
import psutil
import uvloop
from benchmarks.simulated_agents import RANKS, Agent

from zrun.agent.decisions.partition import report_interval_s
from zrun.spec.job import JobSpec, Restart, Watchdog, spec_to_dict
from zrun.wire.order import JobOrder

PROGRAM = "import sys; from zrun.cli.main import main; sys.exit(main())"
BARE = """
import sys
import uvicorn
from fastapi import FastAPI, WebSocket

app = FastAPI()

@app.websocket("/api/agents")
async def agents(socket: WebSocket) -> None:
    await socket.accept()
    while (await socket.receive())["type"] != "websocket.disconnect":
        pass

uvicorn.run(app, port=int(sys.argv[1]), ws="websockets-sansio", ws_per_message_deflate=False, log_level="error")
"""
"""A server that does nothing with what it reads."""
LEASE_S = Restart().lease_s
CONNECT_AT_ONCE = 200
SETTLE_S = 20.0
"""Warm-up steps of one second, after which the hang detector knows the step time and uses its quick check."""
STOPPED_NODES = (200, 2000)
STARTED_NODES = (100, 1000)


@dataclass
class Cluster:
    """`ended` maps each agent to the seconds from the stop request until its order arrived."""

    address: str
    token: str
    started: subprocess.Popen[bytes]
    folder: Path
    agents: list[Agent] = field(default_factory=list)
    ended: dict[str, float] = field(default_factory=dict)
    running: set[str] = field(default_factory=set)
    agreed: set[str] = field(default_factory=set)
    """The agents that know the confirmed step of a stop."""
    began: float = 0.0

    @property
    def process(self) -> psutil.Process:
        return psutil.Process(self.started.pid)

    def end(self) -> None:
        self.started.kill()
        self.started.wait()

    async def leave(self) -> None:
        """Disconnect all agents."""
        for agent in self.agents:
            if agent.transport is not None:
                agent.transport.abort()
        await until(lambda: all(agent.transport is None for agent in self.agents))

    def ordered(self, agent: Agent, _job: str, order: JobOrder) -> None:
        if order.common is not None and order.common.confirmed:
            self.agreed.add(agent.node)
        if order.run is not None:
            self.running.add(agent.node)
        elif order.ending is not None and self.began:
            self.ended.setdefault(agent.node, time.monotonic() - self.began)

    async def connect(self, count: int, first: int = 0) -> None:
        """Grow the number of agents from `first` to `count`."""
        port = int(self.address.rpartition(":")[2])
        for begin in range(first, count, CONNECT_AT_ONCE):
            new = [
                Agent(f"n{n:05}", self.token, self.ordered) for n in range(begin, min(begin + CONNECT_AT_ONCE, count))
            ]
            for agent in new:
                await _connect(agent, port)
            await asyncio.gather(*(agent.joined for agent in new))
            self.agents += new

    async def beat(self, every_s: float) -> None:
        """All report once in `every_s`, evenly spread."""
        at = time.monotonic()
        while True:
            for part in range(100):
                for agent in self.agents[part::100]:
                    agent.report()
                at += every_s / 100
                await asyncio.sleep(max(0.0, at - time.monotonic()))

    @property
    def cpu_s(self) -> float:
        """From the process's CPU clock, as clock_getcpuclockid(3) names it. /proc counts only hundredths."""
        return time.clock_gettime(~self.started.pid << 3 | 2)

    @property
    def reports(self) -> int:
        return sum(agent.serial for agent in self.agents)


async def _connect(agent: Agent, port: int) -> None:
    await asyncio.get_running_loop().create_connection(lambda: agent, "127.0.0.1", port)


def start(folder: Path) -> Cluster:
    with (folder / "log").open("wb") as log:
        started = subprocess.Popen([sys.executable, "-c", PROGRAM, "coordinator", "--dir", str(folder)], stderr=log)
    while not (folder / "coordinator.json").exists():
        assert started.poll() is None, (folder / "log").read_text()
        time.sleep(0.05)
    address = json.loads((folder / "coordinator.json").read_text())["address"]
    return Cluster(address, (folder / "token").read_text().strip(), started, folder)


def start_bare() -> Cluster:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    started = subprocess.Popen([sys.executable, "-c", BARE, str(port)])
    while True:
        assert started.poll() is None, "the bare server did not start"
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return Cluster(f"http://127.0.0.1:{port}", "", started, Path())
        time.sleep(0.05)


async def measure_floor(agents: int, seconds: float) -> float:
    """CPU time of the bare server for each report, in microseconds."""
    cluster = start_bare()
    try:
        await cluster.connect(agents)
        for agent in cluster.agents:  # what they send while a job runs
            agent.jobs["job"] = agent.running(0, attempt=1)
        beating = asyncio.create_task(cluster.beat(1.0))
        await asyncio.sleep(1.0)
        found = await steady(cluster, agents, seconds)
        beating.cancel()
        await cluster.leave()
    finally:
        cluster.end()
    return float(found["us_a_report"])


async def measure(
    cluster: Cluster, agents: int, per_job: int, seconds: float, lease_s: float = LEASE_S
) -> dict[str, Any]:
    found: dict[str, Any] = {"agents": agents, "ranks": agents * RANKS, "nodes_per_job": per_job}
    before, began = cluster.cpu_s, time.monotonic()
    beating = asyncio.create_task(
        cluster.beat(report_interval_s(0.0, lease_s))
    )  # the first to join must not fall silent
    await cluster.connect(agents)
    found |= {"join_cpu_s": round(cluster.cpu_s - before, 2), "join_s": round(time.monotonic() - began, 1)}
    headers = {"Authorization": f"Bearer {cluster.token}"}
    async with httpx2.AsyncClient(base_url=cluster.address, headers=headers, timeout=120) as http:
        before, began = cluster.cpu_s, time.monotonic()
        run_dirs = [cluster.folder / "runs" / f"job-{number:06x}" for number in range(agents // per_job)]
        jobs = [await submit(http, run_dir, per_job, lease_s) for run_dir in run_dirs]
        await until(lambda: len(cluster.running) >= agents // per_job * per_job, 60)
        found |= {"start_cpu_s": round(cluster.cpu_s - before, 2), "start_s": round(time.monotonic() - began, 1)}
        await asyncio.sleep(SETTLE_S)
        found |= await steady(cluster, agents, seconds)
        attempts = {job: order.attempt for agent in cluster.agents for job, order in agent.orders.items()}
        found["false_restarts"] = sum(attempts.values()) - len(attempts)
        if found["false_restarts"]:  # the coordinator is overloaded, so order latency means nothing
            beating.cancel()
            return found
        found |= await stop(cluster, http, jobs[-1:], per_job, "one_job")
        cluster.agents[0].stop_reading()
        found |= await stop(cluster, http, jobs[:-1], (len(jobs) - 1) * per_job - 1, "all_jobs")
    beating.cancel()
    await cluster.leave()
    found["floor_us"] = await measure_floor(agents, seconds)
    found["times_the_floor"] = round(found["us_a_report"] / found["floor_us"], 2)
    return found


async def stop(
    cluster: Cluster, http: httpx2.AsyncClient, jobs: Sequence[str], agents: int, what: str
) -> dict[str, Any]:
    """Measure how long a stop request takes to reach these jobs' agents while all others keep reporting."""
    cluster.ended.clear()
    cluster.began = time.monotonic()
    await asyncio.gather(*(http.post(f"/api/jobs/{job}/stop", json={"now": True}) for job in jobs))
    await until(lambda: len(cluster.ended) >= agents)
    times = sorted(cluster.ended.values())
    at = {"p50": len(times) // 2, "p99": len(times) * 99 // 100, "last": -1}
    return {f"{what}_told": len(times), **{f"{what}_{name}_s": round(times[place], 3) for name, place in at.items()}}


async def measure_graceful_stop(cluster: Cluster, nodes: int) -> dict[str, Any]:
    """Time one job's stop, until every node knows the step and until every node is released. The save takes no time."""
    beating = asyncio.create_task(cluster.beat(report_interval_s(0.0, LEASE_S)))
    await cluster.connect(nodes)
    headers = {"Authorization": f"Bearer {cluster.token}"}
    async with httpx2.AsyncClient(base_url=cluster.address, headers=headers, timeout=120) as http:
        job = await submit(http, cluster.folder / "runs" / "job-000000", nodes, LEASE_S)
        await until(lambda: len(cluster.running) == nodes)
        await until_running(http)
        await asyncio.sleep(5.0)  # the coordinator is still writing the events of the start
        cpu, began = cluster.cpu_s, time.monotonic()
        await http.post(f"/api/jobs/{job}/stop")
        await until(lambda: len(cluster.agreed) == nodes, every_s=0.005)
        found = {"agreed_s": time.monotonic() - began, "agreed_cpu_s": cluster.cpu_s - cpu}
        await until(lambda: not any(agent.jobs for agent in cluster.agents), every_s=0.005)
        found |= {"stopped_s": time.monotonic() - began, "stopped_cpu_s": cluster.cpu_s - cpu}
        reason = (await http.get("/api/jobs")).json()["jobs"][0]["reason"]
        assert reason.endswith("and saved it"), reason
    beating.cancel()
    await cluster.leave()
    return {"nodes": nodes, **{name: round(value, 3) for name, value in found.items()}}


async def measure_start(cluster: Cluster, nodes: int, *, agents_first: bool) -> dict[str, Any]:
    """Measure the CPU time from one job's submission until it runs."""
    beating = asyncio.create_task(cluster.beat(report_interval_s(0.0, LEASE_S)))
    if agents_first:
        await cluster.connect(nodes)
    headers = {"Authorization": f"Bearer {cluster.token}"}
    async with httpx2.AsyncClient(base_url=cluster.address, headers=headers, timeout=120) as http:
        await http.get("/api/jobs")  # the server builds its routes at the first request
        cpu = cluster.cpu_s
        await submit(http, cluster.folder / "runs" / "job-000000", nodes, LEASE_S)
        await cluster.connect(nodes, first=len(cluster.agents))
        await until(lambda: len(cluster.running) == nodes)
        await until_running(http, every_s=0.2)
        cpu_s = cluster.cpu_s - cpu
    beating.cancel()
    await cluster.leave()
    return {"nodes": nodes, "agents_first": agents_first, "cpu_s": round(cpu_s, 3)}


async def until_running(http: httpx2.AsyncClient, every_s: float = 1.0) -> None:
    while (await http.get("/api/jobs")).json()["jobs"][0]["state"] != "RUNNING":  # noqa: ASYNC110 - as in `until`
        await asyncio.sleep(every_s)


async def until(true: Callable[[], bool], within_s: float = 600.0, every_s: float = 0.05) -> None:
    async with asyncio.timeout(within_s):
        while not true():  # noqa: ASYNC110 - looked at from outside, and only now and then
            await asyncio.sleep(every_s)


async def steady(cluster: Cluster, agents: int, seconds: float) -> dict[str, Any]:
    """CPU time of the coordinator for one beat a second of every agent."""
    cpu, reports, began = cluster.cpu_s, cluster.reports, time.monotonic()
    await asyncio.sleep(seconds)
    spent, heard, took = cluster.cpu_s - cpu, cluster.reports - reports, time.monotonic() - began
    return {
        "us_a_report": round(spent / heard * 1e6, 1),
        "cores_at_1_hz": round(spent / heard * agents, 3),
        "cores_seen": round(spent / took, 3),
        "reports_a_s": round(heard / took),
        "memory_mib": cluster.process.memory_info().rss >> 20,
    }


async def submit(http: httpx2.AsyncClient, run_dir: Path, nodes: int, lease_s: float) -> str:
    spec = JobSpec(
        name=run_dir.name.rpartition("-")[0],
        run=["train.py"],
        nodes_min=nodes,
        nodes_max=nodes,
        nproc_per_node=RANKS,
        restart=Restart(lease_s=lease_s),
        watchdog=Watchdog(),
    )
    answer = await http.post("/api/jobs", json={"spec": spec_to_dict(spec), "run_dir": str(run_dir)})
    assert answer.status_code == 201, answer.text
    return str(answer.json()["job"])


def on_new_coordinator(measurement: Callable[[Cluster], Coroutine[Any, Any, dict[str, Any]]]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="zrun-scale-") as place:
        cluster = start(Path(place))
        try:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                return runner.run(measurement(cluster))
        finally:
            cluster.end()


@click.command()
@click.option("--agents", default=4000, show_default=True, help="Enough for two jobs.")
@click.option("--nodes-per-job", default=100, show_default=True)
@click.option("--seconds", default=20.0, show_default=True)
@click.option("--lease", default=LEASE_S, show_default=True, help="restart.lease of the jobs, in seconds.")
@click.option("--graceful-stop", is_flag=True, help="Instead, stop one job of 200 nodes and one of 2,000.")
@click.option("--start", "one_start", is_flag=True, help="Instead, start one job of 100 nodes and one of 1,000.")
def main(agents: int, nodes_per_job: int, seconds: float, lease: float, graceful_stop: bool, one_start: bool) -> None:
    if graceful_stop or one_start:
        agents = max(STOPPED_NODES if graceful_stop else STARTED_NODES)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    assert hard > agents + 100, f"ulimit -n allows {hard} open files, {agents} agents need more (soft limit {soft})"
    found: dict[str, Any]
    if graceful_stop:
        small, large = (on_new_coordinator(functools.partial(measure_graceful_stop, nodes=n)) for n in STOPPED_NODES)
        ratios = {
            f"{part}_cpu_ratio": large[f"{part}_cpu_s"] / small[f"{part}_cpu_s"] for part in ("agreed", "stopped")
        }
        found = {"small": small, "large": large, **{name: round(ratio, 1) for name, ratio in ratios.items()}}
    elif one_start:
        starts = [
            on_new_coordinator(functools.partial(measure_start, nodes=nodes, agents_first=agents_first))
            for agents_first in (True, False)
            for nodes in STARTED_NODES
        ]
        found = {"starts": starts}
    else:
        found = on_new_coordinator(lambda cluster: measure(cluster, agents, nodes_per_job, seconds, lease))
    print(json.dumps(found, indent=2))


if __name__ == "__main__":
    main()
