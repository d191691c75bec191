"""Makes torchrun fork its workers, if this folder is on PYTHONPATH and TEST_FORK_RANKS is set."""

import os
import sys

if os.environ.get("TEST_FORK_RANKS") and sys.orig_argv[1:4] == ["-P", "-m", "zrun.core.import_ahead"]:
    # Forked ranks would inherit -P, and so not find the modules beside their script.
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[2:]])

_AHEAD = sys.orig_argv[1:3] == ["-m", "zrun.core.import_ahead"]

if os.environ.get("TEST_FORK_RANKS") and (_AHEAD or sys.orig_argv[1:3] == ["-m", "torch.distributed.run"]):
    import runpy

    import fork_server

    original = runpy._run_module_as_main

    def run_torchrun(*_):
        """Called by the interpreter, once it has finished starting."""
        runpy._run_module_as_main = original
        main = fork_server.run_torchrun
        if _AHEAD:
            from zrun.core import import_ahead

            import_ahead.load = lambda _: fork_server.import_torch()
            import_ahead.run, main = main, import_ahead.main
        main()  # a forked rank inherits these frames, and they must be the same in every attempt

    runpy._run_module_as_main = run_torchrun
