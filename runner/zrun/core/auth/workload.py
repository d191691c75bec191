"""Says which nodes and jobs the token of one Kubernetes workload may touch.

Many workloads can share a coordinator, and the pods of one must not act for another. So their token carries the
workload's name and uid, and the names of nodes and jobs are compared with those.
"""

import re
from dataclasses import dataclass
from typing import Final

from zrun.core.auth.tokens import Grant, Scope
from zrun.core.ids import dns_label

UID: Final = re.compile(r"[-0-9A-Za-z]{1,63}")


@dataclass(frozen=True, slots=True)
class Workload:
    """A workload, identified by its job's name and its uid. It may resume earlier runs of the same name."""

    name: str
    uid: str

    @classmethod
    def of(cls, grant: Grant | None) -> "Workload | None":
        """Return the workload to which a credential is confined, if any."""
        if grant is None or grant.scope is not Scope.WORKLOAD:
            return None
        # The token's `job` field is NAME_UID. The name is a DNS label, so it has no underscore.
        name, _, uid = grant.job.partition("_")
        return cls(name, uid)

    def grant(self, until: int = 0) -> Grant:
        return Grant(Scope.WORKLOAD, f"{dns_label(self.name)}_{self.uid}", until)

    def node(self, index: str) -> str:
        """Return the node name for the pod with this index.

        A replacement pod has its predecessor's name, which tells the coordinator that the old ranks are gone.
        """
        return f"{dns_label(self.name)}-{self.uid[:5]}-{index}"

    def owns_node(self, node: str) -> bool:
        index = node.rpartition("-")[2]
        return index.isdigit() and node == self.node(index)

    def owns_job(self, job: str) -> bool:
        """Return whether a job's id, which has the form NAME-SUFFIX, has this workload's name."""
        return job.rpartition("-")[0] == dns_label(self.name)
