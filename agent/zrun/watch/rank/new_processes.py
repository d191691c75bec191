"""What the hooks on multiprocessing's `Process.start` share.

A forked process inherits its rank's hooks. Under the start methods spawn and forkserver, a new process imports the
script, and then unpickles its Process object. An attribute of that object can therefore run code there.
"""

from dataclasses import dataclass, field
from typing import Any

from zrun.core.hooks.table import WORKER_LOOP


@dataclass(frozen=True)
class PickledCode:
    """Runs `code`, with these global variables, in the process that unpickles it. That need not have zrun."""

    code: str
    variables: dict[str, Any] = field(default_factory=dict)

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (self.code, self.variables)


def is_loader_worker(process: Any) -> bool:
    """Whether a multiprocessing.Process is a worker of torch's or torchdata's loader."""
    return getattr(getattr(process, "_target", None), "__name__", "") == WORKER_LOOP
