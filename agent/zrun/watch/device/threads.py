"""Background threads that may call into the device driver, where any call can block."""

import threading
from collections.abc import Callable

import torch

from zrun.core.guard import Guard
from zrun.watch.objects.devices import bind_thread


def start_thread(guard: Guard, device: torch.device | None, work: Callable[[], None]) -> threading.Thread:
    """Run `work` under `guard` on a daemon thread that is bound to `device`."""

    def run() -> None:
        if device is not None:
            bind_thread(device)
        work()

    thread = threading.Thread(target=guard.wrap(run), name=f"zrun {guard.name}", daemon=True)
    thread.start()
    return thread
