"""The integration of Lightning, as the package `lightning` or `pytorch_lightning`. Importing it imports neither.

progress.py   reports the steps and phases
fit_call.py   chooses what a call of `fit` resumes from, and records Lightning's checkpoints
driver.py     saves and restores zrun's own state, with loop_state.py, data_position.py and hook_state.py;
              driver_hooks.py routes Lightning's calls to it
callback.py   ZrunCallback, which a script may add itself
"""

import importlib
import sys
from typing import Any

from zrun.worker.startup import seeds


def __getattr__(name: str) -> Any:
    """Create `ZrunCallback` lazily, for the Lightning package that the script has imported."""
    if name != "ZrunCallback":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zrun.integrations.lightning.callback import make_callback_class

    seeds.api_used()
    package = "pytorch_lightning" if "pytorch_lightning" in sys.modules else "lightning.pytorch"
    return make_callback_class(importlib.import_module(package).Callback)
