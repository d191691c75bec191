"""A user's sitecustomize, which records the steps of a tool that has no script to edit, and suffers its faults.

`faults` in the working directory maps a step to what rank 1 suffers before its update. Does not use zrun.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

PACE_S = 0.2
SIGNALS = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}


def _completed(optimizer):
    return int(max((state["step"] for state in optimizer.state.values()), default=0))


def _begins(optimizer, *_):
    if not Path("faults").exists():
        return
    kind = json.loads(Path("faults").read_text()).get(str(_completed(optimizer) + 1))
    if kind and os.environ["RANK"] == "1" and not Path(f"suffered-{kind}").exists():
        Path(f"suffered-{kind}").touch()
        if kind in SIGNALS:
            os.kill(os.getpid(), SIGNALS[kind])
        while not Path("signalled").exists():
            time.sleep(0.02)
    time.sleep(PACE_S)


def _completes(optimizer, *_):
    weights = b"".join(one.detach().numpy().tobytes() for group in optimizer.param_groups for one in group["params"])
    with Path(f"steps-{os.environ['RANK']}").open("a") as record:
        print(_completed(optimizer), hashlib.sha256(weights).hexdigest(), file=record)


class _Finder:
    """Waits for Trainer, so that the tool's other processes need not import torch."""

    is_installed = False

    def find_spec(self, name, *_):
        if name == "transformers.trainer" and not self.is_installed:
            self.is_installed = True
            from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

            register_optimizer_step_pre_hook(_begins)
            register_optimizer_step_post_hook(_completes)


sys.meta_path.insert(0, _Finder())
sys.modules.update(kernels=None, deepspeed=None)  # the tests' own, which the tools' pinned libraries do not suit
