"""`defective.py MODULE NAME`: runs loop.py. Under zrun, that name in that module is None, as a bug might leave it."""

import runpy
import sys

import torch.utils.data  # noqa: F401 - zrun loads its hooks on the loader now

if module := sys.modules.get(sys.argv[1]):
    setattr(module, sys.argv[2], None)
runpy.run_module("loop", run_name="__main__")
