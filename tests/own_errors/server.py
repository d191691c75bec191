"""The process from which the ranks are forked. Its arguments are the connection's descriptor and the loop."""

import pkgutil
import socket
import sys

from tests.forking import fork_server
from tests.storage_faults.server import shorten_search_for_hooks

_FRAMEWORKS = {
    "trainer": ("transformers.trainer", "zrun.integrations.hf"),
    "lightning": ("lightning", "zrun.integrations.lightning"),
}


def _modules_of(package):
    fork_server.preload([package])
    found = pkgutil.walk_packages(sys.modules[package].__path__, f"{package}.")
    return [module.name for module in found if not module.name.endswith(("__main__", ".entry"))]


def main():
    sys.modules["deepspeed"] = None  # Accelerate would import it in every rank
    fork_server.preload([*fork_server.TORCH, "tests.own_errors.plant"])
    packages = ["zrun.watch", "zrun.restart", "zrun.state", "zrun.worker"]
    if framework := _FRAMEWORKS.get(sys.argv[2]):
        library, adapter = framework
        fork_server.preload([library])
        packages.append(adapter)
    modules = [module for package in packages for module in _modules_of(package)]
    if framework:  # Trainer and Lightning are not saved in a script that has imported Session
        modules = [module for module in modules if not module.startswith("zrun.state.session")]
    fork_server.preload(modules)
    shorten_search_for_hooks()
    fork_server.serve(socket.socket(fileno=int(sys.argv[1])))()
