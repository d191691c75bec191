"""However a drill ends, the job that it runs ends with it."""

import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.drill.builders import incident, ran, traced

from zrun.drill import protection, runs
from zrun.drill.procedure import UndrilledError, require_clean_baseline
from zrun.spec.load import load_job

ZRUN = """
import os, pathlib, signal, sys, time
if sys.argv[1] == "stop":
    pathlib.Path(sys.argv[0]).with_name("stopped").write_text(f"{sys.argv[2]} {os.environ.get('ZRUN_COORDINATOR')}")
    sys.exit()
signal.signal(signal.SIGINT, signal.SIG_IGN)
run = pathlib.Path(sys.argv[sys.argv.index("--run-dir") + 1]) / "toy-0000aa"
run.mkdir()
(run / "spec.json").write_text("{}")
time.sleep(600)
"""


def test_drills_that_begin_in_one_second_have_a_folder_each(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_text("name: toy\nrun: t.py\n")
    asked = runs.DrillRequest(file, load_job(file))
    with ThreadPoolExecutor(8) as pool:
        made = list(pool.map(lambda _: runs.make_folder(asked), range(32)))
    assert len(set(made)) == 32


def test_a_job_that_outlives_its_launch_is_stopped_through_its_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "zrun.py").write_text(ZRUN)
    file = tmp_path / "job.yaml"
    file.write_text("name: toy\nrun: t.py\n")
    monkeypatch.setattr(runs, "_ZRUN", (sys.executable, str(tmp_path / "zrun.py")))
    monkeypatch.setattr(runs, "_STOPS_WITHIN_S", 0.05)
    monkeypatch.setenv("ZRUN_COORDINATOR", "http://elsewhere:1")
    folder = tmp_path / "drill"
    folder.mkdir()

    def tell(_name: str, _step: int) -> None:
        if (folder / runs.UNDISTURBED / "toy-0000aa" / "spec.json").exists():
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        runs.Run(runs.DrillRequest(file, load_job(file)), folder, runs.UNDISTURBED, tell).run()
    assert (tmp_path / "stopped").read_text() == "toy-0000aa None"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_drill_whose_terminal_closes_ends_as_by_ctrl_c(number: signal.Signals) -> None:
    before = signal.getsignal(number)
    with pytest.raises(KeyboardInterrupt), protection._handling(protection._interrupt):
        signal.raise_signal(number)
    assert signal.getsignal(number) == before


def test_a_drill_under_nohup_continues_when_its_terminal_closes() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with protection._handling(protection._interrupt):
            signal.raise_signal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)


def test_an_undisturbed_run_is_calm_though_a_slow_moment_was_suspected_but_not_with_an_incident() -> None:
    require_clean_baseline(ran(traced((1, 5)), incidents=[incident(suspicion=True)]))
    with pytest.raises(UndrilledError, match="the run without faults had an incident"):
        require_clean_baseline(ran(traced((1, 5)), incidents=[incident()]))
