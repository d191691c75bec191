"""A fine-tuning tool. `tuner train` trains in its own process, and `tuner launch` calls torchrun."""

import probe

# isort: split
import runpy
import subprocess
import sys


def main():
    probe.record("tool")
    if sys.argv[1] == "train":
        runpy.run_module("member")
        return 0
    status = subprocess.run(["torchrun", "--standalone", "--nproc-per-node=2", "member.py", "tuned"], check=False)
    print("the launch has ended with", status.returncode)
    return 4
