"""The integration of transformers' Trainer. Importing it imports neither transformers nor any layer of zrun.

Start with installers.py, which lists the features and the module behind each. hooks.py follows Trainer's loop.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zrun.integrations.hf.callback import ZrunCallback

__all__ = ["ZrunCallback"]


def __getattr__(name: str) -> Any:
    if name != "ZrunCallback":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zrun.integrations.hf import callback

    return callback.ZrunCallback
