"""The agent's process: it installs the signal handlers, and runs the Agent of node_agent.py."""

import asyncio
import signal
from functools import partial
from typing import Final

from zrun.agent.config import AgentConfig
from zrun.agent.node_agent import Agent
from zrun.agent.own_log import LogRedactor, create_logger
from zrun.agent.shim.client import GuestShim
from zrun.core.errors import Exit
from zrun.core.ipc.guest_server import Guest, GuestServer
from zrun.core.run_dir import RunFolder
from zrun.formats.logs.process_log import BackgroundLogger

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP)


def run_agent(config: AgentConfig) -> int:
    """Run the agent until it shuts down and return the process's exit code."""
    return int(asyncio.run(AgentProcess(config).run()))


class AgentProcess:
    """Runs the node's Agent, and passes the process's signals to it.

    A job on one node may be a whole command, such as a shell script that calls torchrun. Each such launch becomes a job
    too, and connects to this process as a *guest* instead of starting an agent process. `_serve` runs one more Agent
    for it, with the launch's own run directory, coordinator and log. All agents get the signals.
    """

    def __init__(self, config: AgentConfig) -> None:
        self._config = config
        self._agents: set[Agent] = set()

    async def run(self) -> Exit:
        config = self._config
        log_redactor = LogRedactor()
        agent = Agent(config, create_logger(log_redactor), log_redactor)
        self._agents.add(agent)
        for number in _SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)

        # An agent that serves a standing coordinator, or one of a job's several nodes, takes no guests.
        if config.run_dir is None or not config.is_only_node():
            return await agent.run()
        async with GuestServer(RunFolder(config.run_dir), "agent", self._serve):
            return await agent.run()

    def _on_signal(self, number: signal.Signals) -> None:
        for agent in self._agents:
            agent.on_signal(number)

    async def _serve(self, guest: Guest) -> int:
        starter = partial(GuestShim, guest.connection)
        config = AgentConfig(run_dir=guest.folder.root, node=self._config.node, shim_starter=starter)
        log_redactor = LogRedactor()
        output = BackgroundLogger(guest.log)
        try:
            agent = Agent(config, create_logger(log_redactor, output), log_redactor)
            guest.on_dismissal(partial(agent.end, "its launch has ended"))
            self._agents.add(agent)
            try:
                return await agent.run()
            finally:
                self._agents.discard(agent)
        finally:
            await asyncio.to_thread(output.close)
