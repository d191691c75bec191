"""The script that stands in for a launcher. Python finds the `zrun` beside it."""

import sys

from zrun.worker.command import stand_in

if __name__ == "__main__":
    stand_in.main(sys.argv[1], sys.argv[2:])
