"""Entry point of a rank that Lightning's rank 0 starts: `python -m zrun.worker.added_rank SCRIPT ARGS`.

Once the agent has taken it in, it runs the normal bootstrap. worker/spawned/lightning.py is the other side.
"""

import sys

from zrun.watch.process.own_modules import without_script_dir


def main(arguments: list[str]) -> None:
    with without_script_dir():
        from zrun.core.ipc.heartbeat import Flag
        from zrun.watch.errors.report import exit_code_of
        from zrun.watch.rank.context import current_rank
        from zrun.worker import bootstrap
        from zrun.worker.spawned import admission
    admission.wait()  # if the attempt is ending, the shim kills this process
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
    main(sys.argv[1:])
