"""The measurements in which the agent looks for leaks. A resource's *room* is what is left of its limit."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from zrun.core.diagnosis.growth import Resource, Role


class Holder(NamedTuple):
    """Who uses a resource: a rank's own process, its loader workers, or its other children."""

    rank: int
    role: Role = Role.RANK


class Reading(NamedTuple):
    """The use of one resource, and its limit.

    A limit per process, such as that on open files, has the `holder` to which it applies. A limit of the node, such as
    its memory, has `shares` instead, which say how much each holder uses.
    """

    resource: Resource
    used: int
    room: int
    limit: int
    limit_name: str
    holder: Holder | None = None
    shares: Mapping[Holder, int] = {}


class Sample(NamedTuple):
    """All readings of one moment. `step` is the last completed one, and `pids` has each holder's largest process."""

    at: float
    step: int
    readings: Sequence[Reading]
    pids: Mapping[Holder, int] = {}
