"""A Python tool that launches tune.py, which is preempted if the file `preempt` exists."""

import subprocess
import sys
from pathlib import Path

Path("config.json").write_text('{"framework": "trainer"}')
sys.exit(subprocess.call(["torchrun", "--standalone", "--nproc-per-node", "1", "tune.py", "config.json"]))
