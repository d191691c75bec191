"""Saves slowly when a signal ends it. Rank 1 leaves at once, and a child process notes the signal too."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

CHILD = """
import signal, sys
handled = {signal.SIGINT, signal.SIGUSR1, signal.SIGHUP}
signal.pthread_sigmask(signal.SIG_BLOCK, handled)
print(flush=True)
open("child-" + sys.argv[1], "w").write(signal.Signals(signal.sigwait(handled)).name)
"""


def leave(number, _frame):
    raise KeyboardInterrupt(signal.Signals(number).name)


rank = os.environ["RANK"]
signal.signal(signal.SIGUSR1, leave)
signal.signal(signal.SIGHUP, leave)
with subprocess.Popen([sys.executable, "-c", CHILD, rank], stdout=subprocess.PIPE) as child:
    child.stdout.readline()
    try:
        Path(f"ready-{rank}").touch()
        while True:
            time.sleep(0.05)
    except KeyboardInterrupt as interrupt:
        child.wait()
        if rank != "0":
            raise KeyboardInterrupt from None  # the signal itself may arrive in any line
        time.sleep(2)
        Path("saved").write_text(str(interrupt) or "SIGINT")
