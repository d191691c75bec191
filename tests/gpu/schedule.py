"""Plays trials side by side."""

import os
import shutil
import threading
import time
import traceback
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait

import psutil
from tests.gpu.jobs import Logs, open_job
from tests.gpu.trials import Turn


def play_all(trials, folder, *, most_ranks, limit_s, settings):
    """Yield each trial once it has ended, and its logs are in the subfolder of its name.

    At most `most_ranks` ranks work at a time. After `limit_s`, the remaining trials end with an error in their notes.
    """
    queue = sorted(trials, key=lambda trial: trial.turn)
    for trial in queue:
        shutil.rmtree(folder / trial.name, ignore_errors=True)
        (folder / trial.name).mkdir(parents=True)
    ends_at = time.monotonic() + limit_s
    cancelled = threading.Event()
    running = {}

    with ThreadPoolExecutor(max(1, len(queue))) as pool:
        try:
            while queue or running:
                if time.monotonic() > ends_at:
                    cancelled.set()
                while queue and (cancelled.is_set() or _may_start(queue[0], running.values(), folder, most_ranks)):
                    trial = queue.pop(0)
                    running[pool.submit(_play, trial, Logs(folder / trial.name), cancelled, settings)] = trial
                _log_machine(folder, running.values())
                for future in wait(running, timeout=1, return_when=FIRST_COMPLETED).done:
                    future.result()
                    yield running.pop(future)
        finally:
            cancelled.set()


def _may_start(trial, running, folder, most_ranks):
    if trial.turn is Turn.ALONE:
        return not running
    working = sum(other.ranks for other in running if not other.is_waiting(Logs(folder / other.name)))
    return not working or (trial.turn is not Turn.QUIET and working + trial.ranks <= most_ranks)


def _play(trial, logs, cancelled, settings):
    began_at = time.monotonic()
    try:
        if cancelled.is_set():
            raise AssertionError("the suite's time ran out before this job's start")  # noqa: TRY301
        with open_job(logs, cancelled, trial.project) as job:
            trial.play(job, settings)
    except AssertionError as error:
        logs.note(error=str(error))
    except Exception:  # one trial's bug must not cost the others their results
        logs.note(error=traceback.format_exc())
    logs.note(duration_s=time.monotonic() - began_at)


def _log_machine(folder, running):
    """An overloaded machine explains many failures."""
    free_gib = psutil.virtual_memory().available / (1 << 30)
    names = " ".join(trial.name for trial in running)
    with (folder / "machine.log").open("a") as log:
        print(f"{time.time():.0f} load {os.getloadavg()[0]:.1f}, {free_gib:.1f} GiB available: {names}", file=log)
