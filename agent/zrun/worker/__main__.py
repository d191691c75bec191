"""Entry point of a rank: `python -m zrun.worker SCRIPT ARGS` or `python -m zrun.worker -m MODULE ARGS`."""

import sys

from zrun.watch.process.own_modules import without_script_dir

if __name__ == "__main__":
    with without_script_dir():
        from zrun.core.ipc import descriptors

        descriptors.fetch()  # before anything else can take their numbers
        from zrun.worker.bootstrap import main
    main(sys.argv[1:])
