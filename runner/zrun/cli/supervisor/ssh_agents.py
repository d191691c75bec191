"""Forwards to zrun.launch.supervisor.ssh_agents, for processes of earlier releases that outlast an upgrade."""

import runpy

if __name__ == "__main__":
    runpy.run_module("zrun.launch.supervisor.ssh_agents", run_name="__main__", alter_sys=True)
