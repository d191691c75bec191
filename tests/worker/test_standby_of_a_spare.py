"""A standby on a spare node has no rank yet, so its imports must not read one."""

import subprocess
import sys

LISTENS = """
import os, sys

RANK_VARIABLES = {"RANK", "WORLD_SIZE", "GROUP_RANK", "ROLE_RANK", "MASTER_ADDR", "MASTER_PORT"}
Environ = type(os.environ)
read = Environ.__getitem__

def told(self, name):
    if name in RANK_VARIABLES and sys._getframe(1).f_code.co_name != "__iter__":  # who looks at all of them means none
        asked.add(name)
    return read(self, name)

asked = set()
Environ.__getitem__ = told
os.environ.get("RANK")
assert asked == {"RANK"}, "it is heard"
asked.clear()
import numpy.random, torch.distributed.fsdp, torch._dynamo, zrun.state.session.session
print(sorted(asked), "torch" in sys.modules)
"""


def test_imports_in_a_spares_standby_need_no_rank() -> None:
    done = subprocess.run([sys.executable, "-c", LISTENS], capture_output=True, text=True, timeout=120, check=True)
    assert (done.stdout, done.stderr) == ("[] True\n", "")
