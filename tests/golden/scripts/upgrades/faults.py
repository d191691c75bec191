"""The faults of a recording. Each is a file `ATTEMPT-STEP.ACTION` in the job's folder, and strikes once."""

import os
import signal
import time
from pathlib import Path


def strike(step):
    for path in Path().glob(f"{os.environ.get('ZRUN_ATTEMPT')}-{step}.*"):
        path.unlink()
        if path.suffix == ".kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if path.suffix == ".preempt":
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(2)  # the job must still be running when the stop request arrives
        if path.suffix == ".hold":  # until the recorder has acted
            Path("held").touch()
            while Path("held").exists():
                time.sleep(0.1)
