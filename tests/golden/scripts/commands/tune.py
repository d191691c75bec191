"""The second stage: the training of unedited.py that its config names."""

import json
import os
import sys
from pathlib import Path

import unedited

if Path("preempt").exists():
    os.environ["PREEMPT"] = "1"
unedited.main(json.loads(Path(sys.argv[1]).read_text())["framework"])
