"""A script that resumes by itself keeps the numbers of its set-up, and does not draw those of its first steps again."""

import json

import pytest

SCRIPT = """
import json, os, random, signal, sys
import numpy, torch, torch.distributed as dist

def draw():
    return {"torch": torch.rand(()).item(), "python": random.random(), "numpy": numpy.random.rand()}

dist.init_process_group("gloo")
rank, attempt, kind = dist.get_rank(), os.environ["ZRUN_ATTEMPT"], sys.argv[1]
if kind == "own":
    random.seed(5)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
saved = [torch.load("last.pt", weights_only=False) if rank == 0 and os.path.exists("last.pt") else None]
dist.broadcast_object_list(saved)
saved = saved[0]
seen = {"split": draw(), "orders": [], "steps": []}
if saved:
    model.load_state_dict(saved["model"])
    if kind == "own":
        torch.set_rng_state(saved["torch"])
model = torch.nn.parallel.DistributedDataParallel(model)

for epoch in range(saved["epoch"] if saved else 0, 3):
    for batch in torch.utils.data.DataLoader(torch.arange(40.0), 20, shuffle=True):
        seen["orders"].append(batch.tolist())
        seen["steps"].append(draw())
        with torch.random.fork_rng(enabled=kind != "own"):
            model(batch[:, None]).sum().backward()
        optimizer.step()
    if epoch == 0 and rank == 0:
        torch.save({"model": model.module.state_dict(), "epoch": 1, "torch": torch.get_rng_state()}, "last.pt")
    print("SEEN", json.dumps(seen), flush=True)
    dist.barrier()
    if epoch == 1 and attempt == "1":
        os.kill(os.getpid(), signal.SIGKILL)
"""


def run(make_job, kind, **options):
    job = make_job(f"train.py {kind}", **options)
    (job.folder / "train.py").write_text(SCRIPT)
    assert job.run() == 0, job.story()

    def seen(attempt, rank=0):
        lines = [line["msg"] for line in job.log_lines(attempt, rank) if line["msg"].startswith("SEEN ")]
        return json.loads(lines[-1].removeprefix("SEEN "))

    return seen


def column(seen, name):
    return [step[name] for step in seen["steps"]]


@pytest.mark.long
@pytest.mark.parametrize("shares_seed", [False, True])
def test_each_rank_keeps_its_split_and_gets_new_numbers(make_job, shares_seed):
    seen = run(make_job, "unseeded", nproc=2, extra="seed: 3\n" * shares_seed)
    for rank in range(2):
        before, after = seen(1, rank), seen(2, rank)
        assert after["split"] == before["split"]
        # The first batch and the first step's numbers are drawn before the update. The rest is shuffled again, unless
        # the ranks share their order.
        assert after["orders"][0] == before["orders"][0]
        assert (after["orders"][1] == before["orders"][1]) == shares_seed
        assert sorted(after["orders"][1]) == sorted(before["orders"][1])
        assert after["orders"][2] not in before["orders"]
        for name in ("torch", "python", "numpy"):
            assert set(column(after, name)[1:]).isdisjoint(column(before, name))
    assert (column(seen(2, 0), "torch") == column(seen(2, 1), "torch")) == shares_seed
    assert column(seen(2, 0), "python") != column(seen(2, 1), "python")


@pytest.mark.long
def test_a_generator_that_the_script_seeds_or_restores_is_left_alone(make_job):
    seen = run(make_job, "own", nproc=1)
    before, after = seen(1), seen(2)
    assert (after["orders"][:2], column(after, "torch")[:2]) == (before["orders"][2:], column(before, "torch")[2:])
    assert column(after, "python") == column(before, "python")
    assert set(column(after, "numpy")[1:]).isdisjoint(column(before, "numpy"))


OFFSETS_SCRIPT = """
import os, signal, torch

model = torch.nn.Embedding(50, 2)
optimizer = torch.optim.SGD(model.parameters())
seen = []
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    seen = saved["seen"]
for step in range(len(seen) + 1, 13):
    offsets = torch.randint(10**6, (8,))
    model(offsets % 50).sum().backward()
    optimizer.step()
    seen.append(tuple(offsets.tolist()))
    if step == 6:
        torch.save({"model": model.state_dict(), "seen": seen}, "last.pt")
    if step == 8 and os.environ["ZRUN_ATTEMPT"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)
print("DIFFERENT", len(set(seen)))
"""


@pytest.mark.long
def test_a_loop_that_draws_its_batches_repeats_not_even_the_first(make_job):
    job = make_job("train.py", nproc=1)
    (job.folder / "train.py").write_text(OFFSETS_SCRIPT)
    assert job.run() == 0, job.story()
    assert "DIFFERENT 12" in [line["msg"] for line in job.log_lines(2, 0)]


SKIPPING_SCRIPT = """
import os, signal, torch

model = torch.nn.Embedding(48, 2)
optimizer = torch.optim.SGD(model.parameters())
seen = []
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    seen = saved["seen"]
for step, batch in enumerate(torch.utils.data.DataLoader(range(48), 4, shuffle=True), 1):
    if step * 4 <= len(seen):
        continue
    model(batch).sum().backward()
    optimizer.step()
    seen += batch.tolist()
    if step == 6:
        torch.save({"model": model.state_dict(), "seen": seen}, "last.pt")
    if step == 8 and os.environ["ZRUN_ATTEMPT"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)
print("SEEN", sorted(seen))
"""


@pytest.mark.long
def test_a_script_that_skips_its_finished_batches_trains_on_each_sample_once(make_job):
    job = make_job("train.py", nproc=1)
    (job.folder / "train.py").write_text(SKIPPING_SCRIPT)
    assert job.run() == 0, job.story()
    assert f"SEEN {list(range(48))}" in [line["msg"] for line in job.log_lines(2, 0)]


LOADERS_SCRIPT = """
import json, os, random, signal, torch, torch.distributed as dist
from torch.utils import data

class Offsets(data.IterableDataset):
    def __iter__(self):
        while True:
            yield random.randrange(10**6)

dist.init_process_group("gloo")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
seen = {"shuffled": [], "weighted": [], "offsets": []}
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    seen = saved["seen"]
done = len(seen["shuffled"])

shuffled = data.DataLoader(range(48), 4, shuffle=True, num_workers=1, multiprocessing_context="fork")
weighted = data.DataLoader(range(10**5), 4, sampler=data.WeightedRandomSampler([1] * 10**5, 48))
next(iter(weighted))
print("SPLIT", torch.randperm(20).tolist(), flush=True)

random_batches = zip(weighted, data.DataLoader(Offsets(), 4, num_workers=1, multiprocessing_context="fork"))
for step, batch in enumerate(shuffled, 1):
    if step <= done:
        continue
    for name, samples in zip(seen, (batch, *next(random_batches))):
        seen[name].append(samples.tolist())
    model(batch[:, None].float()).sum().backward()
    optimizer.step()
    if step == 6 and dist.get_rank() == 0:
        torch.save({"model": model.state_dict(), "seen": seen}, "last.pt")
    dist.barrier()
    if step == 8 and os.environ["ZRUN_ATTEMPT"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)
print("SEEN", json.dumps(seen))
"""


@pytest.mark.long
def test_random_loaders_draw_new_samples_alike_on_all_ranks_and_a_shuffle_and_a_split_stay(make_job):
    def printed(word, attempt, rank):
        (line,) = (line["msg"] for line in job.log_lines(attempt, rank) if line["msg"].startswith(word))
        return json.loads(line.removeprefix(word))

    job = make_job("train.py", nproc=2, extra="seed: 3\n")
    (job.folder / "train.py").write_text(LOADERS_SCRIPT)
    assert job.run() == 0, job.story()

    seen = printed("SEEN", 2, 0)
    assert printed("SEEN", 2, 1) == seen
    assert printed("SPLIT", 2, 0) == printed("SPLIT", 1, 0)
    assert sorted(sample for batch in seen["shuffled"] for sample in batch) == list(range(48))
    assert [len(set(map(tuple, seen[name]))) for name in ("weighted", "offsets")] == [12, 12]
