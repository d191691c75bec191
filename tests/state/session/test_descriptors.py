"""A process that runs one Session after another does not run out of descriptors."""

SCRIPT = """
import gc, os, torch
from zrun.worker import Session

del os.environ["ZRUN_CHECKPOINT_DIR"]
for _ in range(12):
    with Session(model=torch.nn.Linear(1, 1)) as run:
        for _ in run.steps(total=1):
            torch.distributed.all_reduce(torch.ones(1))
    torch.distributed.destroy_process_group()
    gc.collect()
    print("open", len(os.listdir("/proc/self/fd")))
"""


def test_a_destroyed_group_is_closed_by_the_next_session(stage):
    stage.script(SCRIPT)
    assert stage.run("train.py") == 0, stage.story()
    counts = [int(line.rpartition("open ")[2]) for line in stage.out().splitlines() if "open " in line]
    # A thread may have a file open for a moment. A leak would add 40.
    assert counts[-1] < counts[1] + 10, counts
