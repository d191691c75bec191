"""`member.py NAME`: stands for a training, without torch. Prints a line, and leaves a result."""

import probe

# isort: split
import os
import sys
from pathlib import Path

name = sys.argv[-1]
is_first = os.environ.get("LOCAL_RANK", "0") == "0"
probe.record(name)
if is_first:
    print(f"training {name}", flush=True)
    probe.wait_while_held(name)
    Path(f"{name}.pt").write_text(f"the weights of {name}")
