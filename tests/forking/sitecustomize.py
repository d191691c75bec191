"""Makes `python -m torch.distributed.run` fork its workers, if this folder is on PYTHONPATH and TEST_FORK_RANKS is set."""

import os
import sys

if os.environ.get("TEST_FORK_RANKS") and sys.orig_argv[1:3] == ["-m", "torch.distributed.run"]:
    import runpy

    import fork_server

    original = runpy._run_module_as_main

    def run_torchrun(*_):
        """Called by the interpreter, once it has finished starting."""
        runpy._run_module_as_main = original
        fork_server.run_torchrun()

    runpy._run_module_as_main = run_torchrun
