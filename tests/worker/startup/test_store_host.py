"""The store of an attempt without torchrun does not depend on the rank that starts it."""

import os
import signal
import socket
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from torch._C._distributed_c10d import TCPStore

from zrun.core.ids import STORE_PROCESS_NAME

STARTS = """
import os, sys
from zrun.worker.startup import store_host
store_host.start(int(sys.argv[1]))
assert "torch" not in sys.modules
try:
    os.wait()
except ChildProcessError:
    sys.exit(0)
sys.exit("the script has a child")
"""
SITE = """
import os, sys

def note_pid():
    with open("pids", "a") as file:
        print(os.getpid(), file=file)

class Finder:
    def find_spec(self, name, *_):
        if name == "torch._C" and not hasattr(sys.modules["torch"], "os"):  # the package is empty
            {trouble}
        if name == "torch.nn":
            open("imported-all", "w").close()

os.register_at_fork(after_in_child=note_pid)
sys.meta_path.insert(0, Finder())
"""


@pytest.mark.parametrize("trouble", ["pass", "raise ImportError", "os._exit(139)"])
def test_the_store_outlives_its_rank_and_a_schedulers_signal(tmp_path, trouble):
    """It needs only torch's native module, and imports the whole package if that does not load alone."""
    (tmp_path / "sitecustomize.py").write_text(SITE.format(trouble=trouble))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        variables = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "PYTHONPATH": str(tmp_path)}
        command = [sys.executable, "-c", STARTS, str(descriptor)]
        subprocess.run(command, env=variables, cwd=tmp_path, pass_fds=[descriptor], check=True, timeout=60)
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=60))
    group, parent, child = map(int, (tmp_path / "pids").read_text().split())
    host = child if trouble == "pass" else parent
    try:
        os.kill(host, signal.SIGTERM)
        assert store.add("ranks", 2) == 2
        assert Path(f"/proc/{host}/comm").read_text().strip() == STORE_PROCESS_NAME
        assert (tmp_path / "imported-all").exists() is (host == parent)
    finally:
        os.killpg(group, signal.SIGKILL)  # the parent would replace a child that has not yet reported that it serves
