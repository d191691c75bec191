"""Records every optimizer step of a program that knows nothing of it, and suffers the faults. Does not use zrun.

Each process writes JSON lines to a file of its own in `records/`. Programs count their steps in different ways, so a
resumed one is placed by its weights: it continues the recorded step that had left the same. `faults` in the working
directory maps a step to what happens before its update. Without that file the program trains at full speed.
"""

import hashlib
import json
import os
import signal
import time
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

RANK = int(os.environ["RANK"])
PACE_S = 0.15

Path("records").mkdir(exist_ok=True)
_record = Path("records", f"{os.environ.get('ZRUN_ATTEMPT', '1')}-{RANK}.jsonl")
_step = None


def _digest(optimizer):
    weights = [weight.detach() for group in optimizer.param_groups for weight in group["params"]]
    assert all(weight.isfinite().all() for weight in weights)
    return hashlib.sha256(b"".join(weight.numpy().tobytes() for weight in weights)).hexdigest()


def _note(**facts):
    with _record.open("a") as file:
        file.write(json.dumps(facts) + "\n")


def _begins(optimizer, *_):
    global _step  # noqa: PLW0603
    if _step is None:
        lines = [line for file in Path("records").glob(f"*-{RANK}.jsonl") for line in file.read_text().split("\n")[:-1]]
        weights = _digest(optimizer)
        _step = max((one["completed"] for one in map(json.loads, lines) if one.get("weights") == weights), default=0)
    _step += 1
    if not Path("faults").exists():
        return
    kind = json.loads(Path("faults").read_text()).get(str(_step))
    if kind and RANK == 0 and not Path(f"suffered-{kind}").exists():
        Path(f"suffered-{kind}").touch()
        _note(fault=kind, step=_step)
        if kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        while not Path("signalled").exists():
            time.sleep(0.02)
    time.sleep(PACE_S)


def _completes(optimizer, *_):
    _note(completed=_step, weights=_digest(optimizer))


register_optimizer_step_pre_hook(_begins)
register_optimizer_step_post_hook(_completes)
