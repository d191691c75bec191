"""Which changes of large files, binary files and data sets stop a restart."""

import multiprocessing
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from tests.restart.edited_jobs import in_shell, job, make, use
from tests.worker.hooked import install

from zrun.formats.inputs import record
from zrun.formats.inputs.comparison import find_changes_of_first_node
from zrun.restart.child_saves import hooks as child_hooks
from zrun.restart.child_saves import writer as child_writer
from zrun.restart.inputs import callers, data_sets, hooks, recorder
from zrun.restart.script_saves import contents, native_files

__all__ = ["install", "job"]

SMALL = b"\0a" * 100
LARGE = b"a\n" * (1 << 20)


def write(job, name, content):
    job.outside()
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content)


def read_all(names):
    for name in names:
        Path(name).read_bytes()


@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["binary", "large"])
@pytest.mark.parametrize("name", ["train.bin", "../../elsewhere/train.bin"])
def test_replaced_data_stops_the_restart_but_more_or_none_does_not(job, content, name):
    write(job, name, content)
    job.start(1, "--data=../../elsewhere")
    read_all([name])
    write(job, name, content.replace(b"a", b"b"))
    job.stops("train.bin was edited")
    write(job, name, content + b"more")
    job.restarts(3)
    job.outside()
    Path(name).unlink()
    job.restarts(4)


@pytest.mark.parametrize("name", ["teacher.pt", "out/run1.tar", "model.bin", "cache/train.bin"])
def test_a_checkpoint_or_a_cache_is_no_input(job, name):
    write(job, name, SMALL)
    if name.endswith(".tar"):
        torch.save({"model": torch.nn.Linear(1, 1).state_dict()}, name)
    job.start(1, name)
    read_all([name])
    write(job, name, b"\0other")
    job.restarts()


@pytest.mark.parametrize("rows", [4, 1 << 19], ids=["small", "large"])
@pytest.mark.parametrize(
    ("name", "key", "writer", "is_edit"),
    [
        ("data.pt", "x", "user", True),
        ("scheduler.pt", "x", "job", False),
        ("teacher.pt", "head.weight", "user", False),
        ("checkpoint-5/scheduler.pt", "x", "user", False),
    ],
)
def test_a_file_of_torch_save_without_weights_is_data_unless_the_job_saves_it(job, rows, name, key, writer, is_edit):
    Path(name).parent.mkdir(exist_ok=True)
    torch.save({key: torch.zeros(rows)}, name)
    job.start()
    torch.load(name)
    if writer == "job":
        native_files._save(("obj", "f"), contents.contents_of, torch.save, {key: torch.ones(rows)}, name)
    else:
        torch.save({key: torch.ones(rows)}, name)
    job.stops(f"{name} was edited") if is_edit else job.restarts()


def test_a_file_that_a_spawned_child_saves_is_no_input(job, monkeypatch):
    monkeypatch.setattr(child_writer, "report_save", lambda *_: None)
    torch.save(torch.zeros(4), "replay.pt")
    job.start()
    torch.load("replay.pt")
    child_hooks._save(None, torch.save, torch.ones(4), "replay.pt")
    job.restarts()


@pytest.mark.parametrize(("folder", "is_edit"), [("pretraining", False), (".", True)])
def test_a_file_of_torch_save_beside_a_checkpoint_is_a_part_of_it(job, folder, is_edit):
    Path(folder).mkdir(exist_ok=True)
    torch.save(torch.nn.Linear(1, 1).state_dict(), f"{folder}/net.pt")
    torch.save(torch.zeros(4), f"{folder}/rng.pt")
    job.start()
    read_all([f"{folder}/net.pt", f"{folder}/rng.pt"])
    torch.save(torch.ones(4), f"{folder}/rng.pt")
    job.stops("rng.pt was edited") if is_edit else job.restarts()


def test_nor_is_a_file_that_the_job_reads_again_after_a_change(job):
    write(job, "buffer.npy", SMALL)
    job.start()
    read_all(["buffer.npy"])
    in_shell("echo new > buffer.npy")
    read_all(["buffer.npy"])
    job.restarts()


@pytest.fixture(params=[b"[1]", SMALL], ids=["text", "binary"])
def games(job, request):
    names = [f"games/{number}.json" for number in range(100)]
    for name in names:
        write(job, name, request.param)
    in_shell("true")
    return names


def test_a_regenerated_data_set_stops_the_restart(job, games):
    job.start()
    read_all(games)
    for name in games:
        write(job, name, b"[2]")
    with pytest.raises(Exception, match=r"games/0\.json.* were edited"):
        job.start(2)


def test_added_and_deleted_files_of_a_data_set_do_not(job, games):
    job.start()
    read_all(games)
    in_shell("rm games/?.json; echo 1 > games/100.json")
    job.restarts()


@pytest.mark.forks
@pytest.mark.parametrize("name", ["games/0.json", "games/99.json", "games/100.json"])
@pytest.mark.parametrize("in_worker", [False, True])
def test_a_data_set_rolls_once_the_job_reads_a_new_or_changed_file(job, games, name, in_worker, monkeypatch):
    monkeypatch.setattr(data_sets, "_PAUSE_FACTOR", 0)  # the file is read once, which must not fall into a pause

    def work():
        hooks.steps.rank.detach_after_fork()
        read_all([name])

    job.start()
    read_all(games)
    job.steps.append(1)
    in_shell(f"echo 1 | tee games/1.json > {name}")
    if in_worker:
        worker = multiprocessing.get_context("fork").Process(target=work)
        worker.start()
        worker.join()
    else:
        read_all([name])
    job.restarts()


def test_a_data_set_is_not_examined_and_hides_no_settings(job, games, monkeypatch):
    make("model.json")
    job.start()
    with monkeypatch.context() as patch:
        for number, name in enumerate(games):
            if number == 65:
                patch.setattr(recorder.InputRecorder, "_examine", pytest.fail)
            read_all([name])
    use("model.json")
    job.edit("model.json")
    job.stops("model.json was edited")


def test_a_checkpoint_to_start_from_may_be_deleted_by_hand(job):
    name = "../../earlier/checkpoint-500/trainer_state.json"
    make(name)
    job.start(1, "--start=../../earlier")
    use(name)
    in_shell(f"rm {name}")
    job.restarts()


def test_on_slow_storage_few_files_of_a_data_set_cost_a_stat_but_each_of_its_sample_does(monkeypatch):
    looks = []

    def stat(file):
        looks.append(file)
        return SimpleNamespace(st_ctime=len(looks))

    monkeypatch.setattr(data_sets, "os", SimpleNamespace(path=data_sets.os.path, stat=stat))
    monkeypatch.setattr(data_sets, "time", SimpleNamespace(monotonic=lambda: len(looks) / 1000))
    sets = data_sets.DataSets()
    sample = ["/data/0.jpg", "/data/1.jpg"]
    sets.add(sample)
    assert not any(sets.take_rolling(f"/data/{number}.jpg", since=1) for number in range(2, 100))
    assert len(looks) == 1
    assert sets.take_rolling(sample[1], since=1) == sample


def test_a_worker_does_not_look_at_the_stack_for_a_known_data_set(job, games, monkeypatch):
    make("vocabulary.json")
    job.start()
    hooks.current_listener().recorder.after_fork()
    read_all(games[:70])
    with monkeypatch.context() as patch:
        patch.setattr(callers, "find_site", pytest.fail)
        read_all(games[70:])
    use("vocabulary.json")
    job.edit("vocabulary.json")
    job.stops("vocabulary.json was edited")


@pytest.mark.parametrize("content", [SMALL, b"a"], ids=["binary", "text"])
def test_nodes_may_hold_different_shards_under_one_path(job, content):
    def go_to(node):
        job.outside()
        in_shell(f"ln -sf disk-{node}/shard.bin shard.bin")

    for node in "abc":
        write(job, f"disk-{node}/shard.bin", content.replace(b"a", node.encode()))
    for place, node in enumerate("ab"):
        go_to(node)
        job.start(node=node, place=place)
        read_all(["shard.bin"])
    job.restarts(node="b", place=0)
    read_all(["shard.bin"])
    go_to("c")
    job.restarts(3, node="c", place=0)

    job.outside()
    entries = record.read_all(job.root / "run", for_launch=True)
    assert find_changes_of_first_node(job.root / "run", entries, has_late=False).edited == []
    job.stops("shard.bin was edited", 4, node="b", place=1)


def test_data_that_only_the_second_node_reads_counts_too(job):
    write(job, "shard-1.bin", SMALL)
    job.start()
    job.start(node="b", place=1)
    read_all(["shard-1.bin"])
    write(job, "shard-1.bin", SMALL.replace(b"a", b"b"))
    job.stops("shard-1.bin was edited", node="c", place=1)
