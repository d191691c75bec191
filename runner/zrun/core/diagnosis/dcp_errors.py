"""Finds the real error in the message of torch's CheckpointException, which DCP raises on all ranks if any has failed.

The message has a traceback for each rank that has failed (see `__str__` in torch/distributed/checkpoint/api.py):

    CheckpointException ranks:dict_keys([1])
    Traceback (most recent call last): (RANK 1)
      File "default_planner.py", line 485, in create_default_local_load_plan
    RuntimeError: Missing key in checkpoint state_dict: model.bias.
"""

import re
from typing import Final

CHECKPOINT_EXCEPTION: Final = "torch.distributed.checkpoint.api.CheckpointException"
_ONLY_RANK: Final = re.compile(r"CheckpointException ranks:dict_keys\(\[(\d+)\]\)")
_ERROR: Final = re.compile(r"^(?:  .*|Traceback .*\(RANK \d+\))\n([\w.<>]+(?:: .*)?)$", re.MULTILINE)
"""The line that ends a traceback. A report may lack the middle of the message, and so the first traceback's end."""


def summarize_checkpoint_exception(message: str) -> str:
    """Return the first line of the first rank's error, with that rank if no other has failed, or else the message."""
    error = _ERROR.search(message)
    if error is None:
        return message
    only_rank = _ONLY_RANK.match(message)
    return f"{error[1]} [on rank {only_rank[1]}]" if only_rank else error[1]
