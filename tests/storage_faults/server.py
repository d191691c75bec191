"""The process from which the ranks are forked. Its arguments are the connection's descriptor and the loop."""

import importlib
import pkgutil
import socket
import sys
from types import ModuleType, SimpleNamespace

from tests.forking import fork_server

import zrun.restart
import zrun.watch
from zrun.core.hooks import patches
from zrun.core.hooks.table import FEATURES
from zrun.core.storage import reads
from zrun.worker.startup.import_record import ImportRecorder

_MODULES = {
    "trainer": (
        "transformers.trainer",
        "zrun.integrations.hf.driver",
        "zrun.integrations.hf.installers",
        "zrun.integrations.hf.train_call",
    ),
    "session": ("zrun.state.session.session", "zrun.state.snapshot.rank_files"),
}


def shorten_search_for_hooks():
    """Each hook looks for its function in all modules, which would take half of an attempt's time."""
    targets = {hook.target.rpartition(".")[2] for feature in FEATURES.values() for hook in feature.hooks}
    modules = {
        name: module
        for name, module in sys.modules.items()
        if type(module) is ModuleType and not targets.isdisjoint(vars(module))
    }
    patches.sys = SimpleNamespace(**vars(sys) | {"modules": modules})


def main():
    sys.modules["deepspeed"] = None  # Accelerate would import it in every rank
    reads.PAUSE_S = 0.0
    modules = [*fork_server.TORCH, "zrun.worker.bootstrap", "zrun.worker.spawned.starts", *_MODULES[sys.argv[2]]]
    for layer in (zrun.watch, zrun.restart):
        modules += [module.name for module in pkgutil.walk_packages(layer.__path__, f"{layer.__name__}.")]
    fork_server.preload(modules)
    shorten_search_for_hooks()
    importlib.import_module("zrun.state.memory.cadence")._MIRROR_S = 0.0  # each step may get a snapshot

    # It records the script's modules. It saves no work, and writes at times that differ from run to run.
    ImportRecorder.poll = lambda *_: None
    fork_server.serve(socket.socket(fileno=int(sys.argv[1])))()
