"""A user's sitecustomize, which logs the epochs of Ultralytics and causes the faults in faults.json. Does not use zrun.

A fault is [kind, place]. The place is "FOLDER EPOCH", "FOLDER save EPOCH" or "final validation".
"""

import json
import os
import signal
import sys
from pathlib import Path

FAULTS = Path("faults.json")
IS_LAST_RANK = int(os.environ.get("RANK", "0")) == int(os.environ.get("WORLD_SIZE", "1")) - 1
IS_FIRST_RANK = os.environ.get("RANK", "0") == "0"
_write_bytes = Path.write_bytes
_trainers = []


def take_fault(place):
    faults = json.loads(FAULTS.read_text())
    if not faults or faults[0][1] != place:
        return None
    FAULTS.with_suffix(".tmp").write_text(json.dumps(faults[1:]))
    FAULTS.with_suffix(".tmp").replace(FAULTS)
    return faults[0][0]


def strike(place):
    kind = take_fault(place) if IS_LAST_RANK else None
    if kind == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if kind == "preempt":
        os.kill(int(Path("command.pid").read_text()), signal.SIGTERM)
        while True:  # no further save may decide where the training resumes
            signal.pause()


def log_epoch(trainer):
    _trainers[:] = [trainer]
    if IS_FIRST_RANK:
        with Path("epochs.log").open("a") as log:
            print(trainer.save_dir.name, trainer.epoch + 1, file=log)


def after_batch(trainer):
    strike(f"{trainer.save_dir.name} {trainer.epoch + 1}")


def before_validation(validator):
    if not validator.training:
        strike("final validation")


def write_bytes(path, data):
    if path.name == "last.pt" and take_fault(f"{path.parents[1].name} save {_trainers[0].epoch + 1}"):
        _write_bytes(path, data[: len(data) // 2])
        os.kill(os.getpid(), signal.SIGKILL)
    return _write_bytes(path, data)


class _Finder:
    is_installed = False

    def find_spec(self, name, *_):
        if name == "ultralytics.engine.validator" and not self.is_installed:
            self.is_installed = True
            from ultralytics.utils.callbacks import default_callbacks

            default_callbacks["on_train_epoch_start"].append(log_epoch)
            default_callbacks["on_train_batch_end"].append(after_batch)
            default_callbacks["on_val_start"].append(before_validation)
            Path.write_bytes = write_bytes


sys.meta_path.insert(0, _Finder())
sys.modules.update(kernels=None, deepspeed=None)  # the tests' own, which do not suit the newest torch
