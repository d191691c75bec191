"""Derives scoped tokens from the admin token and verifies them.

A scoped token states its permissions and is signed with the admin token, so no list of tokens is stored. Replacing the
admin token revokes them all.

In the functions below, `token` is the admin token, and `given` is what a client has presented.
"""

import hashlib
import hmac
from dataclasses import dataclass
from typing import Final

from zrun.core.compat import StrEnum

ANY_JOB: Final = "any"
"""The job field of a token that is valid for all jobs. It cannot be a job id."""
LOCKED_OUT_PATH: Final = "/api/locked-out"
"""Where a node reports that it has no token; see coordinator/api/gateway.py."""


class Scope(StrEnum):
    """What a token permits.

    `agent` may only join a node. `worker` may read one job and request a save, a departure or stack dumps.
    `workload` is for the pods of one Kubernetes Job; see workload.py.
    """

    ADMIN = "admin"
    VIEWER = "viewer"
    AGENT = "agent"
    WORKER = "worker"
    WORKLOAD = "workload"


@dataclass(frozen=True, slots=True)
class Grant:
    """A token's permissions. An empty `job` means all jobs. `expires_at` is in Unix seconds, or 0 for never."""

    scope: Scope
    job: str = ""
    expires_at: int = 0


def is_same(given: str, token: str) -> bool:
    """Compare two arbitrary strings in constant time."""
    return hmac.compare_digest(given.encode("utf-8", "replace"), token.encode("utf-8", "replace"))


def sign(token: str, purpose: str, message: str) -> str:
    """Return the message with an HMAC-SHA256 signature appended. Each `purpose` uses a separate key."""
    key = hashlib.sha256(f"zrun {purpose}\0{token}".encode("utf-8", "replace")).digest()
    return f"{message}.{hmac.new(key, message.encode('utf-8', 'replace'), hashlib.sha256).hexdigest()}"


def derive_scoped_token(token: str, wanted: Grant, purpose: str = "token") -> str:
    """Return a scoped token such as `viewer.any.0.SIGNATURE`."""
    return sign(token, purpose, f"{wanted.scope}.{wanted.job or ANY_JOB}.{wanted.expires_at}")


def read(token: str, given: str, now: float, purpose: str = "token") -> Grant | None:
    """Return the permissions of `given`, or None if it has expired or was not derived from `token`."""
    if given.count(".") != 3:
        return None
    scope, job, expires_at, _signature = given.split(".")
    is_timestamp = expires_at.isascii() and expires_at.isdigit() and len(expires_at) <= 12
    if scope not in set(Scope) or not is_timestamp:
        return None

    grant = Grant(Scope(scope), "" if job == ANY_JOB else job, int(expires_at))
    is_genuine = is_same(given, derive_scoped_token(token, grant, purpose))
    has_expired = 0 < grant.expires_at <= now
    if not is_genuine or has_expired:
        return None
    return grant
