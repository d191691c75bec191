"""The request of `zrun profile`, which travels to an agent inside a `Stacks` message, and the agent's replies."""

from typing import Final, Literal

import msgspec

ProfileState = Literal["asked", "waiting", "recording", "done", "refused", "failed"]
"""`asked` lasts until the agent's first reply, and `waiting` until the rank ends a step."""
PENDING: Final = frozenset({"asked", "waiting", "recording"})


class ProfileRequest(msgspec.Struct, frozen=True):
    name: str
    rank: int
    steps: int


class Operator(msgspec.Struct, frozen=True):
    """`seconds` is the time of all its calls, without the operators that they call."""

    name: str
    calls: int
    seconds: float


class Profile(msgspec.Struct, frozen=True):
    """The state of one request. `why` explains a refusal, a failure, or what is missing from a result."""

    name: str
    rank: int
    node: str
    state: ProfileState
    why: str = ""
    steps: int = 0
    """The number of complete steps in the trace."""
    seconds: float = 0.0
    trace: str = ""
    """Its path on `node`."""
    operators: list[Operator] = []
    """The host's top operators, longest first."""
    kernels: list[Operator] = []
    """The same for the accelerator."""


class Profiled(msgspec.Struct, frozen=True, tag="profiled", tag_field="t"):
    """Sent whenever the state of a request changes."""

    job: str
    profile: Profile
