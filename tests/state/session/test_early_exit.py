"""A loop that is left early: its state is stored, and so is a save that is requested around the `break`."""

import math

import pytest
import torch
from safetensors.torch import load_file
from tests.worker.stage import Stage

from zrun.cli.main import main
from zrun.core.ipc.settings import RankSettings
from zrun.formats.checkpoint import start_seed
from zrun.formats.checkpoint.directory import newest_complete, scan
from zrun.formats.checkpoint.leftovers import list_unfinished
from zrun.formats.checkpoint.manifest import read
from zrun.formats.checkpoint.verify import verify

SCRIPT = """
import torch
from zrun.worker import Session

with Session(model=torch.nn.Linear(1, 1)) as run:
    steps = run.steps(total=10)  # stays alive after the loop, as in a progress bar
    for step in steps:
        if step == 3:
            break
    run.save()
"""


def test_a_save_after_breaking_out_of_a_live_iterator_is_written(stage):
    stage.script(SCRIPT)
    assert stage.run("train.py") == 0, stage.story()
    assert stage.notes("checkpoint")[-1]["step"] == 3
    assert not scan(stage.folder / "checkpoints")[0].is_left_early


TRAINING = """
import gc, os, sys, weakref, torch
import torch.distributed as dist
from zrun.worker import Session

rank = int(os.environ["RANK"])
def wrapped(items):
    for item in items:
        yield item

def train():
    torch.manual_seed(0)
    net = model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.BatchNorm1d(6), torch.nn.Linear(6, 1))
    {set_up}
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    global reference
    reference = weakref.ref(net)

    def step():
        model(torch.rand(8, 4) + rank).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        weight = net[0].weight.detach()
        weight = weight.full_tensor() if hasattr(weight, "full_tensor") else weight
        torch.save(weight.tolist(), f"weight-{{rank}}.pt")
        print("step", run.step)

    def spoil(value):
        net[0].weight.data.fill_(value)
{loop}
train()
{at_end}
"""
STEPS = """
    with Session(model=model, optimizer=optimizer) as run:
        for _ in {steps}:
            step()
            if run.step == {last}:
                {leave}
        {after}
"""
EPOCHS = """
    run = Session(model=model, optimizer=optimizer, data=torch.utils.data.DataLoader(range(3)))
    for epoch in {epochs}:
        for _ in run.batches():
            step()
        {leave}
    {after}
"""
DDP = "dist.init_process_group('gloo'); model = torch.nn.parallel.DistributedDataParallel(net)"
FSDP = "dist.init_process_group('gloo'); from torch.distributed.fsdp import fully_shard; fully_shard(net)"


def write_script(stage, loop=STEPS, **lines):
    defaults = {"steps": "run.steps(total=10)", "epochs": "run.epochs(5)", "last": 3, "leave": "break"}
    lines = defaults | dict.fromkeys(("set_up", "after", "at_end"), "pass") | lines
    stage.script(TRAINING.format(loop=loop.format(**lines), **lines))


def assert_stored(stage):
    directory = stage.folder / "checkpoints"
    newest = scan(directory)[0]
    assert (newest.path.name, newest.state, newest.is_left_early) == ("step-000003", "complete", True), stage.story()
    assert (verify(newest.path).problems, list_unfinished(directory)) == ([], [])
    assert main(["ckpt", "export", str(directory), "--to", str(stage.folder / "export")]) == 0
    exported = load_file(stage.folder / "export/model.safetensors")
    assert exported["model/0.weight"].tolist() == torch.load(stage.folder / "weight-0.pt")
    assert {note["step"] for rank in range(stage.ranks) for note in stage.notes("checkpoint", rank)} == {0, 3}
    return newest


def warnings_of(stage):
    return " ".join(note["message"] for rank in range(stage.ranks) for note in stage.notes("warning", rank))


@pytest.mark.parametrize(
    "lines",
    [
        {"after": "spoil(7)", "at_end": "gc.collect(); assert reference() is None"},
        {"steps": "wrapped(run.steps(total=10))", "after": "spoil(7)"},
        {"steps": "(held := run.steps(total=10))"},
        {"leave": "return"},
        {"leave": "sys.exit(0)"},
        {"leave": "run.report(loss=float('nan')); break"},
        {"after": "for _ in range(2): model(torch.rand(8, 4)).sum().backward(); optimizer.step()"},
        {"loop": EPOCHS, "after": "spoil(7)"},
        {"loop": EPOCHS, "leave": "sys.exit(0)"},
    ],
)
def test_the_state_in_which_the_loop_was_left_is_stored(stage, lines):
    write_script(stage, **lines)
    assert stage.run("train.py") == 0, stage.story()
    assert_stored(stage)
    assert "disabled" not in warnings_of(stage)


@pytest.mark.parametrize(
    ("lines", "status", "warning"),
    [
        ({"leave": "raise KeyError"}, 1, ""),
        ({"loop": EPOCHS, "leave": "raise KeyError"}, 1, ""),
        ({"at_end": "sys.exit(3)"}, 3, ""),
        ({"leave": "spoil(float('nan')); break"}, 0, "the weights are not finite"),
        ({"set_up": "import zrun.state.session.early_exit as e; e.staging_limit = int"}, 0, "too little host memory"),
    ],
)
def test_nothing_is_stored_after_a_failure(stage, lines, status, warning):
    write_script(stage, **lines)
    assert stage.run("train.py") == status, stage.story()
    directory = stage.folder / "checkpoints"
    assert ([checkpoint.step for checkpoint in scan(directory)], list_unfinished(directory)) == ([0], [])
    assert warning in warnings_of(stage)


@pytest.mark.parametrize("loop", [STEPS, EPOCHS])
def test_an_exception_does_not_wait_for_a_copy(stage, loop):
    set_up = "import zrun.state.session.early_exit as e; e.judge_weights = lambda *_: os._exit(9)"
    write_script(stage, loop, set_up=set_up, leave="raise KeyError")
    assert stage.run("train.py") == 1, stage.story()


def test_a_restart_does_not_use_it_but_another_run_may(stage):
    write_script(stage)
    assert stage.run("train.py") == 0, stage.story()
    directory = stage.folder / "checkpoints"
    assert newest_complete(directory) == 0
    assert main(["ckpt", "prune", str(directory), "--last", "1"]) == 0
    assert [checkpoint.step for checkpoint in scan(directory)] == [3, 0]

    other = Stage(stage.folder / "other", 1, RankSettings(resume=str(directory)), env={"ZRUN_JOB": "other-1234"})
    write_script(other, last=5, set_up="assert os.environ['ZRUN_RESUME_STEP'] == '3'")
    assert other.run("train.py") == 0, other.story()
    assert other.notes("session")[0]["resumed_step"] == 3

    restart = Stage(stage.folder, 1, attempt=2)
    assert restart.run("train.py") == 0, restart.story()
    assert restart.notes("session")[0]["resumed_step"] == 0
    assert scan(directory)[0].state == "complete"


def test_it_has_the_seed_with_which_another_run_must_begin(stage):
    write_script(stage, set_up="os.environ['ZRUN_START_SEED'] = '1234'")
    assert stage.run("train.py") == 0, stage.story()
    assert start_seed.find_in(read(assert_stored(stage).path).values) == 1234


def test_a_failed_write_is_a_failed_last_save(stage):
    write_script(stage, at_end="os.rename('checkpoints', 'moved'); open('checkpoints', 'w').close()")
    assert stage.run("train.py") == 0, stage.story()
    assert "last-save-failed" in {note["code"] for note in stage.notes("resume-risk")}


@pytest.fixture
def two(tmp_path):
    stage = Stage(tmp_path / "two", 2)
    yield stage
    for process in stage.started:
        process.kill()
        process.communicate()


DESTROY = "dist.barrier(); dist.destroy_process_group()"


@pytest.mark.parametrize("lines", [{"after": DESTROY}, {"leave": f"{DESTROY}; sys.exit(0)"}], ids=["break", "exit"])
@pytest.mark.parametrize("set_up", [DDP, FSDP], ids=["ddp", "fsdp"])
def test_ranks_store_it_after_their_group_is_gone(two, set_up, lines):
    write_script(two, set_up=set_up, **lines)
    assert two.launch("train.py").wait() == 0, two.story()
    newest = assert_stored(two)
    tensors = read(newest.path).tensors
    assert not [name for name in tensors if "weight" in name and "#rank" in name]
    files = [load_file(file) for file in newest.path.glob("*.safetensors")]
    names = [name for name in tensors if "0.weight" in name and tensors[name].shape]
    assert len(names) == 3, "the weight and Adam's two averages"
    for name in names:
        assert sum(file[name].numel() for file in files if name in file) == math.prod(tensors[name].shape)


def test_a_break_on_one_rank_waits_for_nobody_and_stores_nothing(two):
    write_script(two, set_up=DDP, last="3 + 9 * rank")
    two.launch("train.py").wait()
    assert [process.returncode for process in two.started] == [0, 1], two.story()
    assert [checkpoint.step for checkpoint in scan(two.folder / "checkpoints")] == [0]


@pytest.mark.parametrize(
    ("lines", "warning"),
    [
        ({"leave": "rank and spoil(float('inf')); break"}, "on rank 1, the weights are not finite"),
        ({"last": "3 + rank"}, "different steps, from 3 to 4"),
        ({"set_up": DDP, "leave": "[p.data.add_(rank) for p in net.parameters()]; break"}, "differ between the ranks"),
    ],
)
def test_parts_that_do_not_fit_are_removed(two, lines, warning):
    write_script(two, **lines)
    assert two.launch("train.py").wait() == 0, two.story()
    directory = two.folder / "checkpoints"
    assert ([checkpoint.step for checkpoint in scan(directory)], list_unfinished(directory)) == ([0], [])
    assert warning in warnings_of(two)
