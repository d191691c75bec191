"""The API for training scripts: `from zrun.worker import Session, Loader`.

`__getattr__` imports each name at its first use, so that importing this package does not import torch.
"""

# This is not imported from `typing`: under `python -m zrun.worker`, a user's file could still shadow that module here.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from zrun.restart.saves.save_adapter import SaveAdapter
    from zrun.restart.saves.save_requests import SaveRequests
    from zrun.state.data.loader import Loader
    from zrun.state.session.session import Session
    from zrun.watch.objects.engines.adapter import EngineAdapter, Partition, Segment
    from zrun.watch.objects.engines.registry import register_adapter

__all__ = ["EngineAdapter", "Loader", "Partition", "Segment", "Session", "register_adapter"]
__all__ += ["SaveAdapter", "SaveRequests"]


def __getattr__(name: str) -> "Any":
    if name in __all__:
        # Importing torch installs zrun's hooks. That comes first, so that they find no module below half imported.
        import torch  # noqa: F401

        from zrun.worker.startup.seeds import api_used

        api_used()  # a script that uses this API gets the job's seed, even if the scan of its source has missed the use

    if name == "Session":
        from zrun.core.guard import Guard
        from zrun.watch.rank.context import current_rank
        from zrun.worker.startup.launcher_variables import protect_snapshots

        # This changes how NCCL's errors are handled, so that a snapshot at a fault has no partial data.
        with Guard("the setting of NCCL's error handling", lambda warning: current_rank().warn(warning)):
            protect_snapshots()
        from zrun.state.session.session import Session

        return Session
    if name == "Loader":
        from zrun.state.data.loader import Loader

        return Loader
    if name in ("SaveAdapter", "SaveRequests"):
        from zrun.restart.saves import save_requests

        return getattr(save_requests, name)  # that module imports SaveAdapter too
    if name in __all__:  # the remaining names are those for engine adapters
        from zrun.watch.objects.engines import adapter, registry

        return getattr(registry if name == "register_adapter" else adapter, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
