"""The integration of Lightning, as the package `lightning` or `pytorch_lightning`. Importing it imports neither."""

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
