"""The script that stands in for a launcher. It uses the `zrun` beside it."""

import sys

if __name__ == "__main__":
    sys.path.append(__file__.rpartition("/")[0])  # with PYTHONSAFEPATH, Python leaves it out
    from zrun.worker.command import stand_in

    stand_in.main(sys.argv[1], sys.argv[2:])
