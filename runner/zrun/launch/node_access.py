"""Ends a multi-node command early, on every node, if its nodes have no way to share a token.

The first node's coordinator admits only nodes that have its access token. They take it from ZRUN_TOKEN, or read it in a
shared run directory. A node that has neither is *locked out*. It waits for `token_wait_s`, calls `report_locked_out`,
and exits. The coordinator notes that request, and `JoinWatch` on the first node then stops the job.
"""

import time
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from zrun.core import env, split_runs
from zrun.core.auth.tokens import LOCKED_OUT_PATH
from zrun.core.errors import NotAllowedError, ZrunError
from zrun.core.host.file_system import is_network, kind_of
from zrun.spec.job import JobSpec

if TYPE_CHECKING:
    from zrun.client.http import Client

_ON_KUBERNETES: Final = """On Kubernetes, run
    kubectl create secret generic zrun-job-token --from-literal=token=$(openssl rand -hex 32)
  and add to the container in the manifest (in a TrainJob, to spec.trainer):
    env:
      - name: ZRUN_TOKEN
        valueFrom: {secretKeyRef: {name: zrun-job-token, key: token}}"""
LATECOMERS_S: Final = 15.0
"""How long the first node stays after the first refusal, so that the remaining nodes learn the cause too."""


def advise_on_token(runs_dir: Path) -> str:
    """Say how the nodes can get the same token."""
    if project_runs := split_runs.find_project_runs(runs_dir):
        why = f"the file system of {project_runs.parent} has fixed modes, so no private token can be shared there"
        return f"{why}; set the same ZRUN_TOKEN on all nodes. {_ON_KUBERNETES}"
    return f"start all nodes in a shared directory, or set the same ZRUN_TOKEN on all of them. {_ON_KUBERNETES}"


def token_wait_s(runs_dir: Path) -> float:
    """Return how long to wait for the token. A network file system may hide a new run directory for a minute."""
    return 90.0 if is_network(runs_dir) else 2.0


def refuse_isolated_pod(runs_dir: Path, first_node: str) -> None:
    """Raise NotAllowedError in a Kubernetes pod whose runs no other pod can read. Call it only without a token."""
    # A training operator sets PET_NNODES for torchrun. An overlay is the container's own file system, and no volume.
    in_pod = env.get("KUBERNETES_SERVICE_HOST") and env.get("PET_NNODES")
    if in_pod and not _is_address_or_localhost(first_node) and kind_of(runs_dir) == "overlay":
        why = f"this pod has no ZRUN_TOKEN, and other pods cannot read {runs_dir}"
        raise NotAllowedError(why, advise_on_token(runs_dir))


def _is_address_or_localhost(host: str) -> bool:
    """Whether the host is an IP address or localhost.

    An operator gives a pod's name. With an address, the nodes may be commands in one container, which share its files.
    """
    try:
        ip_address(host)
    except ValueError:
        return host == "localhost"
    return True


def report_locked_out(client: "Client", name: str, node: str) -> None:
    """Tell the first node, through a `client` without a token, that `node` gives up joining the job `name`."""
    with suppress(ZrunError):  # the request is always refused
        client.call("GET", f"{LOCKED_OUT_PATH}/{quote(name, safe='')}/{quote(node, safe='')}")


@dataclass(slots=True)
class JoinWatch:
    """On the first node, decides when to stop waiting for the others.

    It is asked only while the job is PENDING. It gives up after `timeout_s`, or once so many nodes have reported a
    missing token that the job cannot start.
    """

    spec: JobSpec
    timeout_s: float | None
    locked_out: list[str] = field(default_factory=list)
    """The nodes without a token, once they have made the first node give up."""
    _began: float = field(default_factory=time.monotonic)
    _hopeless_since: float | None = None
    """Since when too few nodes remain for the job to start."""

    def reason_to_stop(self, client: "Client", now: float) -> str:
        """Return why the job should be stopped, or "" to keep waiting. `now` is monotonic time."""
        if self.timeout_s and now - self._began > self.timeout_s:
            return f"the other nodes did not join within {self.timeout_s:g} s"

        try:
            refused = set(client.call("GET", LOCKED_OUT_PATH, params={"name": self.spec.name})["nodes"])
            joined = {node["node"] for node in client.call("GET", "/api/nodes")["nodes"]} if refused else set()
        except ZrunError:
            return ""  # the coordinator has not answered, and the next call asks again

        # A node that was refused may have been started again with a token.
        refused -= joined
        if self.spec.nodes_max - len(refused) >= self.spec.nodes_min:
            self._hopeless_since = None
            return ""

        if self._hopeless_since is None:
            self._hopeless_since = now
        # Some nodes have neither joined nor been refused. The first node counts even before its own agent has joined.
        awaits_latecomers = len(refused) + max(1, len(joined)) < self.spec.nodes_max
        if awaits_latecomers and now - self._hopeless_since < LATECOMERS_S:
            return ""
        self.locked_out = sorted(refused)
        return "other nodes have no token for this job"

    def raise_if_locked_out(self, runs_dir: Path) -> None:
        if self.locked_out:
            why = f"no token for this job on node {', '.join(self.locked_out[:5])}"
            raise NotAllowedError(why, advise_on_token(runs_dir))
