"""Entry point of a rank that rank 0 starts: `python -m zrun.worker.added_rank PIPE SCRIPT ARGS`.

It leaves its parent, so that it becomes the shim's child like any other rank, and writes its new pid to the descriptor
PIPE. Once the shim watches it, it runs the normal bootstrap. worker/command/own_ranks.py is the other side.
"""

import sys

from zrun.watch.process.own_modules import without_script_dir

with without_script_dir():
    import os
    import time
    from pathlib import Path
    from typing import Final

    from zrun.core import env
    from zrun.core.ipc.events import admission_path

_POLL_S: Final = 0.01


def main(pipe: int, arguments: list[str]) -> None:
    if pid := os.fork():
        os.write(pipe, str(pid).encode())
        os._exit(0)
    os.close(pipe)
    os.setsid()
    with without_script_dir():
        from zrun.core.ipc.heartbeat import Flag
        from zrun.watch.errors.report import exit_code_of
        from zrun.watch.rank.context import current_rank
        from zrun.worker import bootstrap
    admission = admission_path(Path(env.get(env.SPOOL_DIR)))
    while not admission.exists():  # if the attempt is ending, the shim kills this process
        time.sleep(_POLL_S)
    rank = current_rank()
    rank.passes_status = True
    try:
        bootstrap.main(arguments)
    except SystemExit as end:
        if not (end.code and rank.has_flag(Flag.FINISHED)):
            raise
        # As without zrun, the caller gets the status of rank 0. This exit is a fault only if the others need this rank.
        if not isinstance(end.code, int):
            print(end.code, file=sys.stderr)
        rank.say(f"rank {rank.rank} exits with status {exit_code_of(end)}; only that of rank 0 is passed on")


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
