"""`python -m zrun.worker.added_rank PIPE SCRIPT ARGS`, for zrun 0.5.0 processes that keep running during an upgrade.

Their rank 0 expects the new rank to detach from it, so this program forks and writes the child's pid to PIPE. Their
shim admits all ranks with one file. The child waits for that, admits itself in today's way, and runs zrun.worker.
"""

import sys

from zrun.watch.process.own_modules import without_script_dir

with without_script_dir():
    import os
    import time
    from pathlib import Path

    from zrun.core import env
    from zrun.core.ipc.events import admission_path

if __name__ == "__main__":
    pipe = int(sys.argv[1])
    if pid := os.fork():
        os.write(pipe, str(pid).encode())
        os._exit(0)
    os.close(pipe)
    os.setsid()

    folder = Path(env.get(env.SPOOL_DIR))
    while not (folder / "admitted").exists():
        time.sleep(0.01)
    admission_path(folder, os.getpid()).touch()
    os.execv(sys.executable, [sys.executable, "-m", "zrun.worker", *sys.argv[2:]])  # noqa: S606 - this interpreter
