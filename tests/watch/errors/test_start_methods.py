"""A real rank reports the same about its loader's workers, however they are started."""

import pytest
from tests.support.servers import free_ports
from tests.worker.stage import Stage, until

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.settings import RankSettings
from zrun.decisions.root_cause.formatting import explain_crash
from zrun.watch.rank.stack_dumps import DUMP_SIGNAL

METHODS = ["forkserver", *(pytest.param(method, marks=pytest.mark.long) for method in ("fork", "spawn"))]
GUARD = 'if __name__ == "__main__":'

FAULTY_DATA = """
import ctypes, multiprocessing, socket, sys, torch
from torch.utils.data import DataLoader, get_worker_info

method, fault, port = sys.argv[1:]

class Records:
    is_open = False

    def __len__(self):
        return 12

    def __getitem__(self, index):
        assert self.is_open and multiprocessing.current_process()._start_method == method
        return read() if index == 5 else torch.ones(1)

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        ctypes.string_at(0)  # CRASH

def read():
    if fault == "raises":
        raise ValueError("damaged")
    if fault == "hides an outage":
        try:
            socket.create_connection(("127.0.0.1", int(port)))
        except OSError:
            raise LookupError("no record") from None
    if fault == "asks fsspec":
        import fsspec
        if not fsspec.filesystem("http").exists(f"http://127.0.0.1:{port}/record"):
            raise LookupError("no record")
    return torch.ones(2)

def open_records(_):
    get_worker_info().dataset.is_open = True

if __name__ == "__main__":
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    data = Stream() if fault == "crashes" else Records()
    list(DataLoader(data, 4, num_workers=1, worker_init_fn=open_records, multiprocessing_context=method))
"""


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path, 1, RankSettings())
    yield stage
    stage.end()


def report_of(stage, method, fault):
    assert stage.run(stage.script(FAULTY_DATA), method, fault, free_ports(1)[0]) == 1, stage.story()
    assert "zrun: warning" not in stage.err()
    (report,) = stage.final_reports()
    assert "failed_import" not in report["measurements"]
    return report


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("fault", ["raises", "misfits"])
def test_a_bad_sample_is_named_although_only_a_worker_can_read_it(stage, method, fault):
    report = report_of(stage, method, fault)
    assert (report["sample"], report["failed_read"]["is_training"], report["outage"]) == ("5", True, None)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("fault", ["hides an outage", "asks fsspec"])
def test_an_outage_that_the_traceback_does_not_show_is_found(stage, method, fault):
    if fault == "asks fsspec":
        pytest.importorskip("aiohttp")
    assert report_of(stage, method, fault)["outage"] == "server"


@pytest.mark.parametrize("method", METHODS)
def test_a_crash_in_a_stream_shows_the_workers_line(stage, method):
    line = next(number for number, text in enumerate(FAULTY_DATA.splitlines(), 1) if text.endswith("# CRASH"))
    assert report_of(stage, method, "crashes")["where"] == f"train.py:{line}"


@pytest.mark.long
def test_a_hook_that_is_off_in_the_rank_is_off_in_its_workers(tmp_path):
    stage = Stage(tmp_path, 1, RankSettings(disable_hooks=["failed-requests"]))
    try:
        assert report_of(stage, "forkserver", "asks fsspec")["outage"] is None
    finally:
        stage.end()


@pytest.mark.cold
@pytest.mark.long
def test_a_worker_gets_the_hooks_and_keeps_a_search_path_that_lacks_zrun(stage):
    stage.script("OWNER = 'user'", "colorsys.py")
    script = """
    import os, sys, torch

    class Paths:
        def __len__(self):
            return 1

        def __getitem__(self, _):
            import colorsys
            return colorsys.OWNER, sys.path, "zrun.watch.errors.sample_hooks" in sys.modules

    if __name__ == "__main__":
        sys.path[:] = [folder for folder in sys.path if not os.path.isdir(f"{folder}/zrun")]
        (found,) = torch.utils.data.DataLoader(Paths(), None, num_workers=1, multiprocessing_context="forkserver")
        assert found == ["user", sys.path, True], found
    """
    assert stage.run(stage.script(script)) == 0, stage.story()


LEAVES_ITS_LOOP = """
import gc, multiprocessing, sys, torch

def peek():
    for _ in torch.utils.data.DataLoader(range(100), num_workers=1, multiprocessing_context=sys.argv[1]):
        break

if __name__ == "__main__":
    gc.disable()
    peek()
    assert multiprocessing.active_children() == []
"""


@pytest.mark.parametrize("method", METHODS)
def test_the_workers_end_with_their_loop_and_not_at_a_garbage_collection(stage, method):
    assert stage.run(stage.script(LEAVES_ITS_LOOP), method) == 0, stage.story()


# The import of the script

IMPORTED_AGAIN = """
import os, pathlib, sys, time, torch

if __name__ != "__main__":
    pathlib.Path("importing").touch()
    while "stalls" in sys.argv and not os.path.exists("continue"):
        time.sleep(0.01)

def train():
    # A large dataset fills the pipe to the worker, so the rank is still inside `Process.start`.
    data = list(range(100_000 if "large" in sys.argv else 4))
    assert next(iter(torch.utils.data.DataLoader(data, num_workers=1, multiprocessing_context=sys.argv[1]))) == 0

{condition}
    train()
"""


def reasons(stage):
    (report,) = stage.final_reports()
    fields = {name: report[name] for name in ("exception", "message", "traceback", "measurements")}
    return explain_crash(Failure(0, "a", FailureKind.RAISED, 0.0, **fields))


@pytest.mark.parametrize(("method", "size"), [("forkserver", "small"), ("forkserver", "large"), ("spawn", "small")])
def test_a_worker_that_dies_of_a_missing_guard_is_not_taken_for_killed(stage, method, size):
    assert stage.run(stage.script(IMPORTED_AGAIN.format(condition="if sys.argv:")), method, size) == 1, stage.story()
    (reason,) = reasons(stage)
    assert "died while importing train.py" in reason
    assert GUARD in reason


@pytest.mark.long
def test_a_worker_that_cannot_unpickle_its_dataset_has_finished_the_import(stage):
    script = """
    import torch

    if __name__ == "__main__":
        class Rows(list):
            pass

        list(torch.utils.data.DataLoader(Rows([1]), num_workers=1, multiprocessing_context="forkserver"))
    """
    assert stage.run(stage.script(script)) == 1, stage.story()
    assert "importing" not in " ".join(reasons(stage))


@pytest.mark.parametrize(
    ("condition", "size"), [("if sys.argv:", "small"), ("if sys.argv:", "large"), (GUARD, "small")]
)
def test_a_stalled_import_is_named_and_only_a_script_without_a_guard_is_asked_for_one(stage, condition, size):
    rank = stage.start(stage.script(IMPORTED_AGAIN.format(condition=condition)), "forkserver", "stalls", size)
    try:
        until("the import", (stage.folder / "importing").exists)
        rank.send_signal(DUMP_SIGNAL)
        message = stage.note("warning")["message"]
    finally:
        (stage.folder / "continue").touch()
    assert "has not finished importing train.py" in message
    assert (GUARD in message) is (condition != GUARD)
    assert rank.wait(60) == (0 if condition == GUARD else 1), stage.story()
    assert not list(stage.shm.glob("importing-*"))


def test_a_stall_beside_running_workers_and_a_pool_is_no_import(stage):
    script = """
    import multiprocessing, os, pathlib, sys, time, torch

    def has_hooks():
        return "zrun.watch.errors.worker_hooks" in sys.modules

    if __name__ == "__main__":
        multiprocessing.set_start_method("forkserver")
        batches = iter(torch.utils.data.DataLoader([1, 2], num_workers=1))
        next(batches)
        with multiprocessing.Pool(1) as pool:
            assert not pool.apply(has_hooks)
            pathlib.Path("stalled").touch()
            while not os.path.exists("continue"):
                time.sleep(0.01)
    """
    rank = stage.start(stage.script(script))
    try:
        until("the stall", lambda: (stage.folder / "stalled").exists() or rank.poll() is not None)
        rank.send_signal(DUMP_SIGNAL)
        until("the stacks", (stage.logs / "rank-0.stacks").read_text)
    finally:
        (stage.folder / "continue").touch()
    assert rank.wait(60) == 0, stage.story()
    assert not stage.notes("warning")
