"""Forwards to native.extension, for zrun 0.1.0 processes that keep running during an upgrade."""

import runpy

if __name__ == "__main__":
    runpy.run_module("zrun.watch.native.extension", run_name="__main__", alter_sys=True)
