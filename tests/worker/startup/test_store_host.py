"""The store of an attempt without torchrun does not depend on the rank that starts it."""

import os
import signal
import socket
import subprocess
import sys
from datetime import timedelta

from torch._C._distributed_c10d import TCPStore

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


def test_the_store_outlives_its_rank_and_a_schedulers_signal(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import os\nos.register_at_fork(after_in_child=lambda: open('pid', 'w').write(str(os.getpid())))"
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        variables = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "PYTHONPATH": str(tmp_path)}
        command = [sys.executable, "-c", STARTS, str(descriptor)]
        subprocess.run(command, env=variables, cwd=tmp_path, pass_fds=[descriptor], check=True, timeout=60)
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=60))
    host = int((tmp_path / "pid").read_text())  # the last process to be forked
    try:
        os.kill(host, signal.SIGTERM)
        assert store.add("ranks", 2) == 2
    finally:
        os.kill(host, signal.SIGKILL)
