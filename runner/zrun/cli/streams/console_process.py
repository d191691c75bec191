"""Forwards to zrun.launch.streams.console_process, for processes of earlier releases that outlast an upgrade."""

import runpy

if __name__ == "__main__":
    runpy.run_module("zrun.launch.streams.console_process", run_name="__main__", alter_sys=True)
