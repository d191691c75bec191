"""Every reported value reaches the run directory once, whatever happens to the agent or the storage."""

import threading
from dataclasses import replace
from pathlib import Path

import pytest

from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.logs.metrics import MetricLog
from zrun.core.host.storage_thread import StorageThread
from zrun.core.run_dir import RunFolder
from zrun.core.strings.redact import Redactor
from zrun.formats.metrics.points import Summary
from zrun.formats.metrics.records import Record, list_files, read_records
from zrun.wire.metrics import LastLoss


@pytest.fixture
def paths(tmp_path):
    found = AttemptPaths(RunFolder(tmp_path / "run"), "toy", "a", 1, "boot", tmp_path / "local")
    found.spool_dir.mkdir(parents=True)
    found.folder.root.mkdir()
    return found


def report(paths, rank, step, **values):
    paths.spool_dir.mkdir(exist_ok=True)
    with (paths.spool_dir / f"rank-{rank}.metrics").open("ab") as spool:
        spool.write(Record(1000.0 + step, paths.attempt, rank, step, step, values or {"loss": 1.0}).to_line())


def open_log(paths, warnings=None, cap=1 << 30, storage=None):
    warn = pytest.fail if warnings is None else warnings.append
    return MetricLog(paths, [0, 1], cap, warn, lambda: Redactor(["hunter22"]), storage)


def stored(paths):
    return [(record.attempt, record.rank, record.step) for record in read_records(list_files(paths.folder))]


def test_values_survive_a_dead_agent_and_a_restart(paths):
    report(paths, 0, 1)
    open_log(paths).poll()
    report(paths, 0, 2)
    open_log(paths).poll()
    file = paths.folder.node_metrics("a")
    assert len(file.read_text().splitlines()) == 2
    (paths.spool_dir / "rank-0.metrics-offset").unlink()  # it died before it had recorded the append,
    file.write_text(file.read_text()[:-9])  # or in the middle of it
    report(paths, 0, 3, note="the key is hunter22")
    open_log(paths).remove_drained()
    assert list(paths.spool_dir.iterdir()) == []
    report(second := replace(paths, attempt=2), 0, 2)
    open_log(second).remove_drained()
    assert stored(paths) == [(1, 0, 1), (1, 0, 2), (1, 0, 3), (2, 0, 2)]
    assert "hunter22" not in file.read_text()


def test_charts_go_on_while_the_storage_stalls_and_nothing_is_lost(paths):
    storage, release = StorageThread(), threading.Event()
    storage.start(release.wait)
    log = open_log(paths, storage=storage)
    try:
        for step in (1, 2):
            report(paths, 0, step, loss=1.0)
            report(paths, 1, step, loss=3.0 if step == 1 else "nan", note="text")
            log.poll()
        data = log.take_chart_data()
        assert stored(paths) == []
    finally:
        release.set()
    assert [point.values for point in data.points] == [
        {"loss": Summary(2, 2.0, 1.0, 3.0)},
        {"loss": Summary(1, 1.0, 1.0, 1.0, 1)},
    ]
    assert str(data.loss) == str(LastLoss(2, "loss", float("nan"), rank=1))
    storage.finish()
    log.drain()
    storage.finish()
    storage.close()
    assert sorted(stored(paths)) == [(1, 0, 1), (1, 0, 2), (1, 1, 1), (1, 1, 2)]


def test_a_failed_append_is_repeated(paths):
    log = open_log(paths, warnings := [])
    paths.folder.metrics.write_text("in the way")
    report(paths, 1, 1)
    log.remove_drained()
    log.remove_drained()
    assert len(warnings) == 1
    assert (paths.spool_dir / "rank-1.metrics").exists()
    paths.folder.metrics.unlink()
    log.remove_drained()
    assert stored(paths) == [(1, 1, 1)]


def test_a_full_file_takes_only_the_lowest_rank(paths):
    log = open_log(paths, warnings := [], cap=10)
    for step in (1, 2, 3):
        report(paths, 0, step)
        report(paths, 1, step)
        log.drain()
    assert stored(paths) == [(1, 0, 1), (1, 1, 1), (1, 0, 2), (1, 0, 3)]
    assert warnings == ["a.jsonl has reached its share of logs.max_size, so only rank 0 is recorded"]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize(("losses", "expected"), [((0.5, 0.25), "0.5"), ((0.5, "nan"), "nan")])
def test_the_shown_loss_does_not_depend_on_which_rank_reports_first(paths, order, losses, expected):
    log = open_log(paths)
    for rank in order:
        report(paths, rank, 1, loss=losses[rank])
        log.poll()
    assert str(log.take_chart_data().loss.value) == expected


def test_the_file_stays_open_until_the_reports_pause(paths, monkeypatch):
    def is_open():
        storage.finish()
        return paths.folder.node_metrics("a") in [link.resolve() for link in Path("/proc/self/fd").iterdir()]

    storage = StorageThread()
    log = open_log(paths, storage=storage)
    monkeypatch.setattr("zrun.agent.logs.metrics.CLOSE_AFTER_S", 3600)
    report(paths, 0, 1)
    log.poll()
    assert is_open()
    assert stored(paths) == [(1, 0, 1)]
    monkeypatch.setattr("zrun.agent.logs.metrics.CLOSE_AFTER_S", 0)
    log.poll()
    assert not is_open()
    storage.close()
