"""A user's sitecustomize, which reports each update of a tool that has no script to edit. Does not use zrun.

It keeps no state and no file, so there is nothing that a resume could restore. The other end is in trial.py.
"""

import hashlib
import inspect
import json
import os
import socket
import sys
import traceback


def report(moment, weights):
    """Send the weights' digest `before` or `after` an update, and wait until the test hangs up."""
    facts = {
        "moment": moment,
        "pid": os.getpid(),
        "rank": int(os.environ.get("RANK") or os.environ.get("LOCAL_RANK") or 0),
        "attempt": int(os.environ.get("ZRUN_ATTEMPT", "1")),
        "shapes": str([tuple(one.shape) for one in weights]),
        "weights": hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in weights)).hexdigest(),
    }
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["TOOL_TRIAL"])
        connection.sendall(json.dumps(facts).encode() + b"\n")
        connection.recv(1)


def _report_update(moment, optimizer):
    # Before torch loads an optimizer's state, it may create that state with a step that changes no weight.
    if all(frame.f_code.co_name != "_init_optim_state" for frame, _ in traceback.walk_stack(inspect.currentframe())):
        report(moment, [one for group in optimizer.param_groups for one in group["params"]])


class _Finder:
    """Waits for torch's optimizers, so that the tool's other processes need not import torch."""

    is_installed = False

    def find_spec(self, name, *_):
        if name == "torch.optim.sgd" and not self.is_installed:
            self.is_installed = True
            from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

            register_optimizer_step_pre_hook(lambda optimizer, *_: _report_update("before", optimizer))
            register_optimizer_step_post_hook(lambda optimizer, *_: _report_update("after", optimizer))


sys.meta_path.insert(0, _Finder())
sys.modules.update(kernels=None, deepspeed=None)  # the tests' own, which the tools' pinned libraries do not suit
