"""The options with which an agent was started, and how they lead to its coordinator."""

import json
from dataclasses import dataclass, field
from pathlib import Path

from zrun.agent.shim.client import ShimStarter
from zrun.agent.shim.task_transfer import take_over_or_start_shim
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder


@dataclass(frozen=True)
class AgentConfig:
    """How the agent was started.

    A coordinator that was started for a single job is *embedded*, and writes its address and token to `run_dir`. The
    agent finds its coordinator there, or through `url` and `token_file`. Its *launcher* is the process that started it.
    """

    url: str | None = None
    run_dir: Path | None = None
    token_file: Path | None = None
    node: str = ""
    """The node name; the host name if empty."""
    given_token: str = ""
    """A token that the launcher passed on stdin. End of file on stdin means that the launcher is gone."""
    notice_file: Path | None = None
    """A file in which a scheduler hook can give the reason for an eviction."""
    labels: dict[str, str] = field(default_factory=dict)
    """Matched against a job's placement.labels."""
    alive_file: Path | None = None
    """Rewritten every few seconds for liveness probes; see LivenessFile."""
    requeue: bool = False
    """Exit with PREEMPTED after SIGTERM, so that the scheduler starts a replacement agent."""
    own_env: bool = False
    """Ranks inherit this agent's environment instead of the submitter's: a scheduler prepared it for this node."""
    referral_address: tuple[str, int] | None = None
    """The host and port on which, between attempts, the agent tells joining nodes where the coordinator is."""
    shim_starter: ShimStarter = take_over_or_start_shim
    """Starts a job's shim, the process that starts its ranks and holds their snapshots."""

    def address(self) -> str:
        """Return the coordinator's address. Raises OSError or ValueError while it is unknown."""
        if self.url is not None:
            return self.url
        if self.run_dir is None:
            raise ValueError("no coordinator address was given")
        return str(json.loads(RunFolder(self.run_dir).coordinator_address_file.read_text())["address"])

    def is_only_node(self) -> bool:
        """Whether no other node can ever join: the coordinator is embedded and its job has one node and no spares."""
        spec = read_json(RunFolder(self.run_dir).spec_json) if self.run_dir is not None else {}
        return spec.get("nodes_max") == 1 and spec.get("placement", {}).get("spares") == 0

    def token_path(self) -> Path:
        """Return the path of the token file. Raises ValueError if none is configured."""
        path = self.token_file or (RunFolder(self.run_dir).token if self.run_dir is not None else None)
        if path is None:
            raise ValueError("no token file was given")
        return path
