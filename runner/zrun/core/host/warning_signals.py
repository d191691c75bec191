"""The signals, besides SIGTERM, with which users have Slurm warn a task of its end."""

import signal
from typing import Final

WARNINGS: Final = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP)
