"""`sample.py FILE`: writes a random sample, without a seed. It imports Session, as by borrowing a training's code."""

import sys
from pathlib import Path

import torch

from zrun.worker import Session  # noqa: F401

Path(sys.argv[1]).write_text(str(torch.randn(4).tolist()))
