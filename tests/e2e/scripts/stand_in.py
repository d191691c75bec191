"""A rank that only reports steps, for tests of the processes around it: `stand_in.py STEPS [STEP_THAT_RAISES]`."""

import sys
import time

from zrun.watch.rank.context import current_rank
from zrun.watch.steps.training import training_of

rank = current_rank()
for step in range(1, int(sys.argv[1]) + 1):
    rank.begin_step(step, None, time.time())
    if rank.rank == 1 and sys.argv[2:] == [str(step)]:
        raise ValueError("bad sample 7")
    time.sleep(0.05)
    training_of(rank).count_step(step)
