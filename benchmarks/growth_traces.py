"""Seeded traces of leaking and healthy jobs, which benchmarks/growth.py replays through the growth detector.

A trace has all resources at once, each with its own noise, warm-up and evaluations. A leak or a harmless pattern is
added to one of them. The job fails when its true use, including peaks between two samples, passes the limit.
"""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from zrun.agent.decisions.exhaustion import blame_growth
from zrun.agent.decisions.growth.detector import GrowthDetector
from zrun.agent.decisions.growth.samples import Holder, Reading, Sample
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.growth import Growth, Resource, Role

GIB: Final = 1 << 30
RANKS: Final = 4
Curve = Callable[[float], float]
"""Seconds since the first step -> the share of the initial room that is added."""

_LIMITS: Final = {
    Resource.HOST_MEMORY: (16 * GIB, 64 * GIB, 1024 * GIB),
    Resource.SHM: (GIB // 16, 8 * GIB, 256 * GIB),
    Resource.GPU_MEMORY: (16 * GIB, 24 * GIB, 80 * GIB),
    Resource.OPEN_FILES: (1024, 4096, 65536),
    Resource.ADDRESS_SPACE: (32 * GIB, 256 * GIB),
    Resource.MAPPINGS: (65530,),
}
_SHARED: Final = (Resource.HOST_MEMORY, Resource.SHM)


def _raised(exception: str, message: str, kind: FailureKind = FailureKind.RAISED) -> dict[str, Any]:
    return {"kind": kind, "exception": exception, "message": message}


SYMPTOMS: Final[dict[Resource, list[dict[str, Any]]]] = {
    Resource.HOST_MEMORY: [
        {"kind": FailureKind.OOM, "signal": "SIGKILL"},
        _raised("RuntimeError", "DataLoader worker (pid 7) is killed by signal: Killed. ", FailureKind.OOM),
        _raised("RuntimeError", "DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes."),
    ],
    Resource.SHM: [
        {"kind": FailureKind.SIGNALED, "signal": "SIGBUS"},
        _raised("RuntimeError", "DataLoader worker (pid 7) is killed by signal: Bus error."),
        _raised("RuntimeError", "unable to write to file </torch_7_1_0>: No space left on device (28)"),
    ],
    Resource.GPU_MEMORY: [
        _raised("torch.OutOfMemoryError", "CUDA out of memory. Tried to allocate 2.00 MiB.", FailureKind.OOM),
        _raised("RuntimeError", "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
    ],
    Resource.OPEN_FILES: [
        _raised("OSError", "[Errno 24] Too many open files: 'a.jpg'"),
        _raised("RuntimeError", "received 0 items of ancdata"),
        _raised("RuntimeError", "Too many open files. Communication with the workers is no longer possible."),
    ],
    Resource.ADDRESS_SPACE: [
        _raised("MemoryError", "", FailureKind.OOM),
        _raised("RuntimeError", "can't start new thread"),
    ],
    Resource.MAPPINGS: [
        _raised("RuntimeError", "unable to mmap 64 bytes from file </torch_7_1_0>: Cannot allocate memory")
    ],
}


@dataclass(frozen=True)
class Trace:
    """`curve` is added to `resource` in `holder`. With `spike`, the job runs out of it all at once in the end."""

    seed: int
    resource: Resource
    holder: Holder
    curve: Curve
    seconds: float
    length_is_known: bool
    spike: bool = False
    costs_room: bool = True


@dataclass
class Replay:
    """What the detector said. `warned_at` and `failed_at` are seconds since the first step."""

    warnings: list[Growth] = field(default_factory=list)
    warned_at: float | None = None
    failure: Failure | None = None
    failed_at: float | None = None


def _lifetime_s(chance: random.Random) -> float:
    return math.exp(chance.uniform(math.log(40), math.log(3 * 86400)))


def _holder(chance: random.Random, resource: Resource) -> Holder:
    role = Role.RANK if resource is Resource.GPU_MEMORY else chance.choice([Role.RANK, Role.LOADER])
    return Holder(chance.randrange(RANKS), role)


def leak(resource: Resource, seed: int) -> Trace:
    """It is linear, comes in stairs, begins late, speeds up, or hides under the sawtooth of restarted workers."""
    chance = random.Random(f"{resource} {seed}")
    life_s = _lifetime_s(chance)
    stairs = chance.randint(12, 60)
    late_s = chance.uniform(1, 3) * life_s
    epoch_s = life_s / chance.uniform(10, 40)
    curve = chance.choice(
        [
            lambda at: at / life_s,
            lambda at: math.floor(stairs * at / life_s) / stairs,
            lambda at: max(0, at - late_s) / life_s,
            lambda at: (at / life_s) ** 1.4,
            lambda at: 0.85 * at / life_s + 0.15 * (at / epoch_s % 1),
        ]
    )
    return Trace(seed, resource, _holder(chance, resource), curve, 5 * life_s, chance.random() < 0.5)


def healthy(kind: str, seed: int) -> Trace:
    chance = random.Random(f"{kind} {seed}")
    seconds = _lifetime_s(chance) * 3
    resource = chance.choice(list(Resource))
    holder = _holder(chance, resource)
    known = chance.random() < 0.5
    size = chance.uniform(0.05, 0.3)
    period_s = seconds / chance.uniform(2, 30)
    curve: Curve
    match kind:
        case "steady":
            curve = lambda _: 0.0  # noqa: E731
        case "cache" | "cache, then one huge batch":
            size = size if kind == "cache" else size / 2
            curve = lambda at: size * min(1, at / period_s)  # noqa: E731
        case "large cache with random hits":
            curve = lambda at: 0.7 * (1 - math.exp(-at / period_s))  # noqa: E731
        case "restarted workers":
            resource = Resource.HOST_MEMORY
            holder = Holder(0, Role.LOADER)
            curve = lambda at: 1.4 * size * (at / period_s % 1)  # noqa: E731
        case "unfrozen layers":
            curve = lambda at: 0.3 * min(2, math.floor(at / period_s))  # noqa: E731
        case "leak that the job outlives":
            known = True
            curve = lambda at: 0.65 * at / seconds  # noqa: E731
        case "mapping a shared dataset":
            curve = lambda at: 3 * min(1, at / period_s)  # noqa: E731
            return Trace(seed, Resource.HOST_MEMORY, holder, curve, seconds, known, costs_room=False)
        case _:
            raise ValueError(kind)
    return Trace(seed, resource, holder, curve, seconds, known, spike=kind.endswith("huge batch"))


HEALTHY: Final = (
    "steady",
    "cache",
    "large cache with random hits",
    "restarted workers",
    "unfrozen layers",
    "leak that the job outlives",
    "mapping a shared dataset",
    "cache, then one huge batch",
)


class _Background:
    """One resource of a healthy job: a base, a warm-up, noise from batches of varying length, and evaluations."""

    def __init__(self, chance: random.Random, resource: Resource, seconds: float) -> None:
        self.limit = chance.choice(_LIMITS[resource])
        self.base = chance.uniform(0.05, 0.7) * self.limit
        self.room = self.limit - self.base
        self._chance = chance
        self._warm_up = chance.uniform(0, 0.05)
        self._warm_up_s = chance.uniform(1, 30)
        self._noise = chance.uniform(0, 0.08)
        self._evaluation = chance.uniform(0, 0.12)
        self._evaluates_every_s = seconds / chance.uniform(10, 100)

    def added(self, at: float) -> float:
        """Return a share of the room, at most 0.25."""
        evaluating = at / self._evaluates_every_s % 1 > 0.9
        warm = self._warm_up * (1 - math.exp(-at / self._warm_up_s))
        return warm + self._noise * self._chance.random() ** 3 + self._evaluation * evaluating


def replay(trace: Trace, samples: int = 1000) -> Replay:
    """Take one every 0.5 s like the agent, or fewer if that would make more than `samples`."""
    chance = random.Random(trace.seed)
    backgrounds = {resource: _Background(chance, resource, trace.seconds) for resource in Resource}
    interval_s = max(0.5, trace.seconds / samples)
    step_s = interval_s * chance.uniform(0.05, 3)
    total_steps = int(trace.seconds / step_s) + 1 if trace.length_is_known else 0
    detector = GrowthDetector("a")
    result = Replay()
    at = 0.0
    while at < trace.seconds:
        readings = [_read(trace, resource, background, at) for resource, background in backgrounds.items()]
        own = backgrounds[trace.resource]
        if trace.costs_room and trace.curve(at) + own.added(at) >= 1:
            break
        detector.add(Sample(at, 1 + int(at / step_s), readings))
        result.warnings += detector.take_warnings(total_steps, math.inf)
        if result.warnings and result.warned_at is None:
            result.warned_at = at
        last_at = at
        at += interval_s * chance.uniform(0.9, 1.1)
    if at < trace.seconds or trace.spike:
        symptom = chance.choice(SYMPTOMS[trace.resource])
        failure = Failure(rank=trace.holder.rank, node="a", at=at, where="train.py:30", batch="e0-s1-0", **symptom)
        suspects = detector.suspects(failure.rank, last_at + 0.5, in_step=True)
        result.failure = blame_growth(failure, {"suspects": [growth.to_dict() for growth in suspects]})
        result.failed_at = at
    return result


def _read(trace: Trace, resource: Resource, background: _Background, at: float) -> Reading:
    usual = int(background.base + background.room * background.added(at))
    extra = int(background.room * trace.curve(at)) if resource is trace.resource else 0
    room = max(0, background.limit - usual - extra * trace.costs_room)
    if resource not in _SHARED:
        return Reading(resource, usual + extra, room, background.limit, "a limit", trace.holder)
    shares = {Holder(rank, role): usual // (2 * RANKS) for rank in range(RANKS) for role in (Role.RANK, Role.LOADER)}
    shares[trace.holder] += extra
    return Reading(resource, usual + extra, room, background.limit, "a limit", shares=shares)
