"""The growth detector on traces, and which failures a growth explains."""

import json
import math
from dataclasses import replace

import pytest
from benchmarks import growth_traces as traces

from zrun.agent.decisions.exhaustion import blame_growth
from zrun.agent.decisions.growth.detector import GrowthDetector
from zrun.agent.decisions.growth.samples import Holder, Reading, Sample
from zrun.agent.decisions.trend import Track
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.growth import Growth, Resource, Role

GIB = 1 << 30
RANK = Holder(1)
WORKERS = Holder(1, Role.LOADER)


def files(count):
    return Reading(Resource.OPEN_FILES, int(count), 1024 - int(count), 1024, "ulimit -n", RANK)


def memory(shares, others=0):
    used = int(sum(shares.values()))
    return Reading(Resource.HOST_MEMORY, used, 100 * GIB - used - int(others), 100 * GIB, "its cgroup", shares=shares)


def watch(read, seconds, *, step=lambda at: 1 + 10 * at, total_steps=0, ends_in_s=math.inf):
    """Sample once a second. Return the detector, and its warnings by time."""
    detector = GrowthDetector("a")
    warnings = {}
    for at in range(seconds):
        detector.add(Sample(at, step(at), [read(at)], {RANK: 77}))
        for growth in detector.take_warnings(total_steps, ends_in_s - at):
            warnings[at] = growth
    return detector, warnings


def test_one_warning_comes_halfway_with_the_process_the_rate_and_the_time_left():
    _, warnings = watch(lambda at: files(24 + 2 * at), 500)
    [(at, growth)] = warnings.items()
    assert at == pytest.approx(250, abs=10)
    assert growth.left_s == pytest.approx(500 - at, rel=0.05)
    assert growth.describe_forecast().startswith(
        "the number of open files of rank 1 (pid 77) grows by 120 per minute, and at this rate reaches the limit of "
        "1,024 (ulimit -n) in about 4m"
    )


@pytest.mark.parametrize(
    ("end", "warned"),
    [({"total_steps": 4500}, False), ({"total_steps": 5500}, True), ({"ends_in_s": 450}, False), ({}, True)],
)
def test_a_job_that_ends_before_the_limit_gets_no_warning(end, warned):
    assert bool(watch(lambda at: files(24 + 2 * at), 440, **end)[1]) == warned


def test_a_fast_leak_after_a_quiet_day_is_found():
    detector = GrowthDetector("a")
    for at in range(0, 86400, 20):
        detector.add(Sample(at, 1 + at, [files(24)]))
    for at in range(40):
        detector.add(Sample(86400 + at, 86401 + at, [files(24 + 20 * at)]))
    [growth] = detector.take_warnings(0, math.inf)
    assert growth.per_s == pytest.approx(20, rel=0.2)


def test_a_track_stays_small():
    track = Track()
    for at in range(100_000):
        track.add(at, at, at, 0)
    assert len(track.times) < 600


def test_ranks_that_share_a_limit_are_summed_and_named_together():
    def read(at):
        return memory({Holder(rank): GIB + (rank > 0) * at * GIB / 10 for rank in range(4)})

    [growth] = watch(read, 200)[1].values()
    assert (growth.ranks, growth.per_s) == ((1, 2, 3), pytest.approx(0.3 * GIB, rel=0.05))


def test_another_tenants_leak_is_not_the_jobs():
    detector, warnings = watch(lambda at: memory({RANK: GIB + at * GIB / 100}, others=at * GIB), 98)
    assert (warnings, detector.suspects(1, 98, in_step=True)) == ({}, [])


def test_a_leak_is_found_under_the_sawtooth_of_restarted_workers():
    [growth] = watch(lambda at: memory({RANK: at * GIB / 10, WORKERS: at % 30 * GIB}), 690)[1].values()
    assert (growth.role, growth.per_s) == (Role.RANK, pytest.approx(GIB / 10, rel=0.2))


def test_workers_that_start_over_are_not_warned_of_when_an_epoch_goes_a_little_further():
    def read(at):
        return memory({RANK: 0, WORKERS: at % 100 * GIB * (0.62 if at < 100 else 0.72)})

    assert watch(read, 400)[1] == {}


@pytest.mark.parametrize("step", [0, 5])
def test_growth_without_steps_gets_no_warning_and_is_blamed_only_outside_a_step(step):
    detector, warnings = watch(lambda at: files(24 + 10 * at), 100, step=lambda _: step)
    assert (warnings, detector.suspects(1, 100, in_step=True)) == ({}, [])
    assert detector.suspects(1, 100, in_step=False)


def test_a_leak_too_fast_for_a_warning_is_still_blamed_and_only_on_its_rank():
    detector, warnings = watch(lambda at: files(24 + 200 * at), 5)
    [growth] = detector.suspects(1, 5, in_step=True)
    assert (warnings, growth.exhausted, detector.suspects(0, 5, in_step=True)) == ({}, True, [])


def test_a_long_hang_at_the_limit_is_traced_back():
    detector, _ = watch(lambda at: files(min(1024, 24 + 10 * at)), 700, step=lambda at: 1 + min(at, 100))
    [growth] = detector.suspects(1, 700, in_step=True)
    assert (growth.exhausted, growth.per_s) == (True, pytest.approx(10, rel=0.1))


def test_a_gpu_leak_is_blamed_although_an_early_peak_has_left_no_room():
    detector, _ = watch(lambda at: Reading(Resource.GPU_MEMORY, (10 + at) * GIB, 0, 80 * GIB, "its GPU", RANK), 50)
    assert detector.suspects(1, 50, in_step=True)


@pytest.mark.parametrize("resource", list(Resource))
def test_seeded_leaks_are_warned_of_and_blamed(resource):
    for seed in range(2):
        trace = traces.leak(resource, seed)
        result = traces.replay(trace)
        for growth in (*result.warnings, result.failure.growth):
            assert (growth.resource, growth.ranks, growth.role) == (resource, (trace.holder.rank,), trace.holder.role)
        assert len(result.warnings) == 1


@pytest.mark.parametrize("kind", traces.HEALTHY)
def test_seeded_healthy_jobs_are_neither_warned_nor_blamed(kind):
    for seed in range(2):
        result = traces.replay(traces.healthy(kind, seed), samples=400)
        assert result.warnings == []
        assert result.failure is None or result.failure.growth is None


def blamed(resource, *, exhausted=False, **symptom):
    growth = Growth(resource, "a", (1,), Role.RANK, 77, 2.0, 400.0, 200, 1024, "a limit", exhausted)
    failure = Failure(**{"rank": 1, "node": "a", "at": 1.0, "batch": "e0-s000061-0", "sample": "7", **symptom})
    read = {"source": "Rows", "index": 7, "spare": 6, "is_training": True, "is_substitute": False}
    failure = replace(failure, failed_read=read)
    return blame_growth(failure, {"suspects": [growth.to_dict()], "open_files_limit": 1024})


@pytest.mark.parametrize(
    ("resource", "symptom"), [(resource, one) for resource, every in traces.SYMPTOMS.items() for one in every]
)
def test_growth_explains_its_own_symptoms_and_clears_the_data(resource, symptom):
    failure = blamed(resource, **symptom)
    assert (failure.growth.resource, failure.batch, failure.sample, failure.failed_read) == (resource, None, None, None)
    assert Failure.from_dict(failure.to_dict()) == failure
    unrelated = Resource.GPU_MEMORY if resource is not Resource.GPU_MEMORY else Resource.HOST_MEMORY
    assert blamed(unrelated, exhausted=True, **symptom).growth is None


@pytest.mark.parametrize(
    ("resource", "symptom"),
    [
        (Resource.OPEN_FILES, {"kind": FailureKind.RAISED, "exception": "UnidentifiedImageError"}),
        (Resource.OPEN_FILES, {"kind": FailureKind.ENDED_BY_US}),
        (Resource.SHM, {"kind": FailureKind.RAISED, "exception": "OSError", "message": "No space left on device"}),
        (Resource.HOST_MEMORY, {"kind": FailureKind.SIGNALED, "signal": "SIGKILL"}),
    ],
)
def test_an_unspecific_failure_is_blamed_on_growth_only_at_the_limit(resource, symptom):
    assert blamed(resource, **symptom).growth is None
    assert blamed(resource, exhausted=True, **symptom).growth is not None


def test_a_growth_is_read_as_journals_first_stored_it():
    stored = (
        '{"resource": "shm", "node": "a", "ranks": [1], "role": "loader", "pid": 77, "per_s": 2.0, "lasted_s": 400.0, '
        '"room": 200, "limit": 1024, "limit_name": "its size", "exhausted": true}'
    )
    expected = Growth(Resource.SHM, "a", (1,), Role.LOADER, 77, 2.0, 400.0, 200, 1024, "its size", exhausted=True)
    assert Growth.from_dict(json.loads(stored)) == expected


def test_a_bug_is_not_blamed_on_full_memory():
    failure = blamed(Resource.HOST_MEMORY, exhausted=True, kind=FailureKind.RAISED, exception="ValueError")
    assert (failure.growth, failure.sample) == (None, "7")


@pytest.mark.parametrize(
    ("message", "size", "is_shm"),
    [
        ("unable to write to file </torch_18_3_0>: No space left on device (28)", 8 * GIB, True),
        (
            "unable to allocate shared memory(shm) for file </torch_7_1_0>: No space left on device (28)",
            GIB // 16,
            True,
        ),
        ("DataLoader worker (pid 7) is killed by signal: Bus error.", GIB // 16, True),
        ("DataLoader worker (pid 7) is killed by signal: Bus error.", 8 * GIB, False),
        ("[Errno 28] No space left on device: 'out/model.pt'", GIB // 16, False),
    ],
)
def test_a_lack_of_shared_memory_gives_its_size_and_clears_the_batch(message, size, is_shm):
    failure = Failure(1, "a", FailureKind.RAISED, 1.0, exception="RuntimeError", message=message, batch="b-1")
    explained = replace(failure, batch=None, measurements={"shm_bytes": size})
    assert blame_growth(failure, {"shm_bytes": size}) == (explained if is_shm else failure)


@pytest.mark.parametrize("steps_per_s", [0, 5])
def test_growth_within_one_evaluation_is_told_from_growth_across_steps(steps_per_s):
    detector = GrowthDetector("a")
    for second in range(61):
        detector.add(Sample(second, 25 + second * steps_per_s, [files(64 + 16 * second)]))
    (growth,) = detector.suspects(1, 60, in_step=False)
    assert growth.across_steps is bool(steps_per_s)


def test_a_lack_of_files_gives_the_limit_even_without_a_trend():
    failure = Failure(1, "a", FailureKind.RAISED, 1.0, exception="OSError", message="Too many open files", sample="7")
    assert blame_growth(failure, {"open_files_limit": 256}) == replace(failure, open_files_limit=256, sample=None)
