"""Forwards to zrun.watch.native.extension, for the agents and the instructions of zrun 0.4.0 and earlier."""

import runpy

if __name__ == "__main__":
    runpy.run_module("zrun.watch.native.extension", run_name="__main__", alter_sys=True)
