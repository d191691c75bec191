"""The API for training scripts: `from zrun.worker import Session, Loader`.

They are imported lazily, so that importing this package does not import torch.
"""

TYPE_CHECKING = False  # `python -m zrun.worker` gets here while the user's files can still shadow standard modules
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
        import torch  # noqa: F401 - its instrumentation must not find one of the modules below half imported

        from zrun.worker.startup.seeds import api_used

        api_used()
    if name == "Session":
        from zrun.worker.startup.launcher_variables import protect_snapshots

        protect_snapshots()
        from zrun.state.session.session import Session

        return Session
    if name == "Loader":
        from zrun.state.data.loader import Loader

        return Loader
    if name in ("SaveAdapter", "SaveRequests"):
        from zrun.restart.saves import save_requests

        return getattr(save_requests, name)
    if name in __all__:
        from zrun.watch.objects.engines import adapter, registry

        return getattr(registry if name == "register_adapter" else adapter, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
