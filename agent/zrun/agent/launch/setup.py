"""Tracks the steps that run once per job and node: the resource check and the setup commands.

Marker files keep a restarted agent from repeating them. Repeating the resource check would fail a healthy job whose own
checkpoints have used up the requested disk space.
"""

import contextlib
import hashlib
import json
from pathlib import Path

import msgspec

from zrun.agent.launch import preflight
from zrun.agent.launch.setup_environment import SetupEnvironment
from zrun.core.host.atomic_files import write_bytes
from zrun.core.host.trust import read_own
from zrun.core.release import stamp, without_stamp
from zrun.spec.job import JobSpec, Resources
from zrun.wire.report import Vitals


class SetupMarkers:
    """Records completed steps in `node_dir`, the node's directory in the run.

    The setup commands are the shell text in `spec.setup`. Their *environment* is what they have changed for the ranks,
    such as exported variables. Once they have succeeded, the agent calls `remember`, which keeps both in memory. It
    then calls `setup_succeeded` on the storage thread, which writes them to disk for a restarted agent.
    """

    def __init__(self, node_dir: Path) -> None:
        self._setup_done = node_dir / "setup.done"
        self._environment_file = node_dir / "setup-environment.json"
        self._environment = SetupEnvironment()
        self._succeeded_commands: str | None = None
        """The setup commands that have succeeded and left `_environment`, or None if none are known to have."""
        self._resources_done = node_dir / "resources.done"

    def setup_wanted(self, spec: JobSpec) -> bool:
        """Whether the job has setup commands that have not succeeded here in their current form.

        If an earlier agent has run them, this also loads the environment that they left.
        """
        if spec.setup is None or spec.setup == self._succeeded_commands:
            return False
        try:
            if read_own(self._setup_done) != _digest(spec.setup):
                return True  # the user has edited the commands since they ran
            stored = json.loads(read_own(self._environment_file)) if self._environment_file.exists() else {}
            self.remember(spec.setup, SetupEnvironment(**without_stamp(dict(stored))))
        except (OSError, ValueError, TypeError):
            return True  # the marker is missing, or a file is damaged
        return False

    def remember(self, text: str, environment: SetupEnvironment) -> None:
        self._succeeded_commands = text
        self._environment = environment

    def environment_of(self, spec: JobSpec) -> SetupEnvironment:
        """Return what the job's current setup commands have left, if they have succeeded."""
        return self._environment if spec.setup == self._succeeded_commands else SetupEnvironment()

    def setup_succeeded(self, text: str) -> None:
        """Write the remembered environment and the marker. If that fails, a restarted agent runs the commands again."""
        with contextlib.suppress(OSError):
            # Remove the old marker first, or a failure halfway would pair it with the new commands' environment.
            self._setup_done.unlink(missing_ok=True)
            write_bytes(self._environment_file, json.dumps(stamp(msgspec.structs.asdict(self._environment))).encode())
            write_bytes(self._setup_done, _digest(text))

    def check_resources(self, wanted: Resources, vitals: Vitals, run_dir: Path, shm: Path) -> None:
        """Unless the check has passed before, raise a LaunchError that lists every insufficient resource."""
        # An empty `Resources()` means that the job asks for nothing.
        if wanted == Resources() or self._resources_done.exists():
            return
        preflight.check_resources(wanted, vitals, run_dir, shm)
        with contextlib.suppress(OSError):  # on a full disk the check is repeated
            write_bytes(self._resources_done, b"")


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest().encode()
