"""What a node's own torchrun-style command tells its agent, and the job's exit code in return.

Under torchrun each node has its own arguments, interpreter and working directory, so these override the job's. The
files live in a private directory that ZRUN_NODE_COMMAND names.
"""

import math
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.core import env
from zrun.core.moves import Move
from zrun.core.storage import reads
from zrun.core.strings import credentials
from zrun.core.strings.text import map_leaves
from zrun.spec.job import JobSpec
from zrun.spec.secret_values import hide_credentials, select_redacted
from zrun.wire.order import JobConfig

_OWN_FIELDS: Final = ("run", "workdir", "python", "active_python", "env", "numa_binding", "torchrun")


class NodeCommand:
    """The files in that directory. The command writes its settings there, and the agent the job's exit code.

    command.json   `write`, before the agent starts; the agent lays it over the job's spec with `apply`
    replaced       `mark_replaced`, if the first node, which runs the coordinator, has been replaced
    exit-code      `write_exit_code`, by the agent; the command calls `read_exit_code` afterwards
    """

    def __init__(self, folder: Path) -> None:
        self._command_file = folder / "command.json"
        self._exit_code_file = folder / "exit-code"
        self._replaced_file = folder / "replaced"
        self._earlier_attempts: int | None = None

    @classmethod
    def from_env(cls) -> "NodeCommand | None":
        return cls(Path(folder)) if (folder := env.get(env.NODE_COMMAND)) else None

    @cached_property
    def _settings(self) -> dict[str, Any]:
        command: dict[str, Any] = msgspec.json.decode(self._command_file.read_bytes())
        return command

    @property
    def patience_s(self) -> float:
        """How long an agent without ranks waits for a silent coordinator."""
        return float(self._settings.get("patience_s") or math.inf)

    def write(self, spec: JobSpec, run_dir: Path, patience_s: float | None = None) -> None:
        """Store the settings. Their credentials become variables of this process, which the agent inherits."""
        hidden, values = hide_credentials(spec)
        env.set_or_unset(values)
        fields = {name: getattr(hidden, name) for name in _OWN_FIELDS}
        settings = {"spec": fields, "run_dir": str(run_dir), "patience_s": patience_s, "code_copy": spec.code_copy}
        self._command_file.write_bytes(msgspec.json.encode(settings))

    def is_for(self, config: JobConfig) -> bool:
        """Whether `config` is still the job that this node's command has joined.

        A replacement for the first node may have begun another run, which has another id. Or it may continue this run
        in a new run directory. The id is then the same, but `earlier_attempts`, the number of attempts that were made
        in lost run directories, has changed since the first config that this agent saw.
        """
        earlier = (config.spec.get("torchrun") or {}).get("earlier_attempts", 0)
        if self._earlier_attempts is None:
            self._earlier_attempts = earlier
        return bool(config.job == Path(self._settings["run_dir"]).name and earlier == self._earlier_attempts)

    def apply(self, config: JobConfig) -> JobConfig:
        stored = self._settings["spec"]
        # This node's command may have a copy of its own. All ranks work in the first node's, as in one shared project.
        if own_copy := self._settings.get("code_copy"):
            shared_copy = config.spec.get("code_copy")
            stored = Move(own_copy["root"], shared_copy["root"] if shared_copy else own_copy["project"]).apply(stored)
        values = {name: value for name, value in env.snapshot().items() if name.startswith(credentials.PREFIX)}
        return msgspec.structs.replace(
            config,
            spec=config.spec | map_leaves(stored, str, lambda text: credentials.reveal(text, values)),
            run_dir=self._settings["run_dir"],
            secrets=config.secrets | select_redacted(stored, values),
        )

    def mark_replaced(self) -> None:
        """Explain the next signal to the agent: a new first node continues this run, without its journal."""
        with suppress(OSError):  # the agent then leaves as at any signal
            self._replaced_file.touch()

    def is_replaced(self) -> bool:
        with suppress(OSError):
            return reads.exists(self._replaced_file)
        return False

    def write_exit_code(self, code: int) -> None:
        with suppress(OSError):  # the command then reports that it does not know the outcome
            self._exit_code_file.write_text(str(code))

    def read_exit_code(self) -> int | None:
        try:
            return int(self._exit_code_file.read_text())
        except (OSError, ValueError):
            return None
