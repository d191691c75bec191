"""Runs a script as one attempt of a rank that has only the hooks for edited files, and needs neither agent nor torch.

Its arguments are the script's command. The script's `steps.append(1)` ends its set-up.
"""

import builtins
import importlib
import os
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from zrun.core.hooks import patches
from zrun.core.hooks.table import FEATURES
from zrun.core.ipc.events import RankEventWriter
from zrun.core.ipc.settings import RankSettings
from zrun.restart import sources
from zrun.restart.edits import hooks
from zrun.watch.hook_installer import install_feature
from zrun.watch.rank.context import RankContext
from zrun.worker import bootstrap, script


def main(arguments):
    settings = RankSettings.from_json(os.environ["ZRUN_SETTINGS"])
    rank = RankContext(int(os.environ["GROUP_RANK"]), 1, int(os.environ["ZRUN_ATTEMPT"]), settings)
    builtins.steps = []
    rank.heartbeat = SimpleNamespace(completed_step=builtins.steps.__len__, has_flag=lambda _: False)
    rank.event_writer = RankEventWriter(Path(os.environ["ZRUN_ATTEMPT_DIR"], "notes"))
    script.current_rank = lambda: rank
    patches.configure(settings.disable_hooks, rank.warn)
    for name in ("edited-files", "module-copies", "spawned-workers"):
        install_feature(rank, FEATURES[name], importlib.import_module(FEATURES[name].modules[0]))

    edits = hooks.edits_of(rank)
    edits.check()
    if arguments[0] == "-m":
        sys.path[0] = str(Path.cwd())
        run = partial(bootstrap._run_module, arguments[1], arguments[2:])
    else:
        run = script.load_script(arguments[0], arguments[1:])
    sources.watch(rank, arguments)
    edits.begin(arguments)
    edits.note_loaded_modules(arguments)
    print("began", flush=True)
    run()
    for poll in rank.pollers:
        poll(True)


if __name__ == "__main__":
    main(sys.argv[1:])
