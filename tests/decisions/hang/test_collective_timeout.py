"""The bound on waits in collectives, and which suspects count as working."""

import pytest
from tests.support.decisions.hangs import F, Watch, inside, row

from zrun.core.ipc.heartbeat import Phase
from zrun.decisions.hang.collective_timeout import collective_limit, longest_wait_s
from zrun.decisions.hang.timeout_conflicts import check_collective_timeout
from zrun.spec.job import Watchdog


@pytest.mark.parametrize("absent_moves", [False, True])
@pytest.mark.parametrize(
    ("watchdog", "phase", "limit"),
    [
        (Watchdog(), Phase.STEP, 600),
        (Watchdog(collective_s=20.0), Phase.STEP, 20),
        (Watchdog(collective_s=9000.0), Phase.STEP, 9000),
        (Watchdog(), Phase.SAVE, 1800),
        (Watchdog(eval_s=7200.0), Phase.EVAL, 7200),
        (Watchdog(eval_s=10.0), Phase.EVAL, 600),
        (Watchdog(patience_s=5000.0), Phase.STEP, 5002),
        (Watchdog(patience_s=5000.0, collective_s=20.0), Phase.STEP, 20),
    ],
)
def test_a_wait_is_bounded_before_torch_would_end_it(watchdog, phase, limit, absent_moves):
    watch = Watch(watchdog, ranks=2)
    watch.judge.collective_wait_limit = collective_limit(watchdog, 600.0)

    def timed_out(waited):
        rows = [inside(0, waited), row(1, 0.1 if absent_moves else waited, phase=phase, cpu_cores_used=1.0)]
        return [found.ranks for found in watch.look(rows) if found.timed_out]

    assert timed_out(limit - 1) == []
    assert timed_out(limit + 1) == [[1]]
    assert timed_out(limit + 2) == []
    assert limit <= longest_wait_s(watchdog)


def test_a_shorter_timeout_in_the_script_is_reported():
    assert "timeout of 60 s, which fires first" in check_collective_timeout(Watchdog(collective_s=90.0), [], 30.0, 60.0)


@pytest.mark.parametrize("suspect", [row(1, 2.5, cpu_cores_used=0.3), row(1, 2.5, state="D"), row(1, 2.5, F.ACTIVE)])
def test_any_work_counts_unless_the_patience_is_explicit(suspect):
    assert Watch(ranks=2).named([inside(0, 2.4), suspect]).busy
    assert not Watch(Watchdog(patience_s=5.0), ranks=2).named([inside(0, 2.4), suspect]).busy
