"""When an agent opens its peer ports, which it needs to keep training through a coordinator outage."""

import asyncio
import json
from pathlib import Path

import pytest
import structlog

from zrun.agent.config import AgentConfig
from zrun.agent.node_agent import Agent
from zrun.core.run_dir import RunFolder
from zrun.spec.job import JobSpec, Placement, spec_to_dict


@pytest.mark.parametrize(
    ("spec", "listens"),
    [
        (JobSpec(name="a", run=["x.py"]), False),
        (JobSpec(name="a", run=["x.py"], nodes_min=2, nodes_max=2), True),
        (JobSpec(name="a", run=["x.py"], placement=Placement(spares=1)), True),
    ],
)
def test_agents_of_one_run_on_several_nodes_listen_for_each_other(tmp_path: Path, spec: JobSpec, listens: bool) -> None:
    """As srun starts them in an allocation: their coordinator has this one run, and they are many."""
    RunFolder(tmp_path).spec_json.write_text(json.dumps(spec_to_dict(spec)))

    async def port() -> int:
        agent = Agent(AgentConfig(run_dir=tmp_path, node="a"), structlog.get_logger())
        await agent._reachability.open("127.0.0.1")
        found = agent._reachability.port.port
        agent._reachability.port.close()
        agent._replicator.close()
        agent._keepalives.close()
        return found

    assert bool(asyncio.run(port())) is listens
