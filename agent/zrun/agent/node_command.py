"""What a node's own torchrun-style command tells its agent, and the job's exit code in return.

Under torchrun each node has its own arguments, interpreter and working directory, so these override the job's. The
files live in a private directory that ZRUN_NODE_COMMAND names.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.core import env
from zrun.spec.job import JobSpec
from zrun.wire.order import JobConfig

_OWN_FIELDS: Final = ("run", "workdir", "python", "env", "numa_binding", "torchrun")


class NodeCommand:
    def __init__(self, folder: Path) -> None:
        self._command, self._exit_code = folder / "command.json", folder / "exit-code"

    @classmethod
    def from_env(cls) -> "NodeCommand | None":
        return cls(Path(folder)) if (folder := env.get(env.NODE_COMMAND)) else None

    def write(self, spec: JobSpec, run_dir: Path) -> None:
        fields = {name: getattr(spec, name) for name in _OWN_FIELDS}
        self._command.write_bytes(msgspec.json.encode({"spec": fields, "run_dir": str(run_dir)}))

    def apply(self, config: JobConfig) -> JobConfig:
        own: dict[str, Any] = msgspec.json.decode(self._command.read_bytes())
        return msgspec.structs.replace(config, spec=config.spec | own["spec"], run_dir=own["run_dir"])

    def write_exit_code(self, code: int) -> None:
        with suppress(OSError):  # the command then reports that it does not know the outcome
            self._exit_code.write_text(str(code))

    def read_exit_code(self) -> int | None:
        try:
            return int(self._exit_code.read_text())
        except (OSError, ValueError):
            return None
