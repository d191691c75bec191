"""Forwards to zrun.launch.supervisor.main, for processes of earlier releases that outlast an upgrade."""

import runpy

if __name__ == "__main__":
    runpy.run_module("zrun.launch.supervisor.main", run_name="__main__", alter_sys=True)
