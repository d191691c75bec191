"""What a rank's children know of its training. It lies in the attempt's shared memory, under the rank's pid."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from zrun.core import env
from zrun.core.lenient_json import read_json


@dataclass(frozen=True, slots=True)
class Description:
    attempt: int
    rank: int
    node_dir: str
    heartbeat: str
    shapes: list[list[int]]
    """The shapes of the trained tensors, by which a child recognizes the weights in what it saves."""
    inbox: str
    """The file through which the children tell the rank what they have written, renamed or removed."""


def path_of(pid: int) -> Path:
    return Path(env.get(env.SHM_DIR), f"training-of-{pid}")


def write(pid: int, description: Description) -> None:
    path_of(pid).write_text(json.dumps(asdict(description)))


def read(pid: int) -> Description | None:
    """Return None unless that process is a rank that has taken a step."""
    if env.get(env.SHM_DIR) and (fields := read_json(path_of(pid))):
        return Description(**fields)
    return None
