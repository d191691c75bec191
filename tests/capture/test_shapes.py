"""Loops of the usual shapes resume exactly, alone and on several ranks."""

import pytest
from tests.capture.attempts import KILLED, SAVED

SET_UP = """
import fault
import copy, os, random
import numpy as np, torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

class Noisy(Dataset):
    def __init__(self):
        self.rows = torch.randn(120, 4, generator=torch.Generator().manual_seed(1))
    def __len__(self):
        return len(self.rows)
    def __getitem__(self, index):
        return self.rows[index] + 0.01 * torch.randn(4) + 0.01 * random.random()

def build():
    torch.manual_seed(0); random.seed(0); np.random.seed(0)
    return nn.Sequential(nn.Linear(4, 9), nn.BatchNorm1d(9), nn.Dropout(0.1), nn.Tanh(), nn.Linear(9, 4))
"""
METERS = """
class Meter:
    def __init__(self):
        self.total, self.count = 0.0, 0
    def add(self, value):
        self.total += value
        self.count += 1

def log_every(batches, meter):
    number = 0
    for batch in batches:
        yield batch
        number += 1
    print(number, meter.total / meter.count)
"""
ENGINE = """
from meters import Meter, log_every

def train_one_epoch(model, average, loader, optimizer, scheduler, scaler):
    meter = Meter()
    for number, x in enumerate(log_every(loader, meter)):
        optimizer.zero_grad()
        loss = (model(x) - x).square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        for slow, fast in zip(average, model.parameters()):
            slow.lerp_(fast.detach(), 0.1)
        meter.add(loss.item())
    return meter.total / meter.count
"""
EPOCHS = f"""{SET_UP}
from engine import train_one_epoch

def main():
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo")
    model = build()
    WRAP
    data = Noisy()
    sampler = DistributedSampler(data)
    loader = DataLoader(data, 12 // size, sampler=sampler, WORKERS)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=40)
    scaler = torch.amp.GradScaler("cpu", growth_interval=7, enabled=size != 2)
    average = [one.detach().clone() for one in model.parameters()]
    means = []
    for epoch in range(4):
        sampler.set_epoch(epoch)
        means.append(train_one_epoch(model, average, loader, optimizer, scheduler, scaler))
    local = [getattr(one, "_local_tensor", one).detach() for one in (*model.parameters(), *average)]
    torch.save([local, means, scaler.get_scale()], f"result{{rank}}.pt")
    dist.destroy_process_group()

if __name__ == "__main__":
    main()
"""
DDP = "model = nn.parallel.DistributedDataParallel(model)"
FULLY_SHARD = """from torch.distributed.fsdp import fully_shard
    mesh = dist.device_mesh.init_device_mesh("cpu", (size,))
    fully_shard(model[0], mesh=mesh); fully_shard(model, mesh=mesh)"""
WHILE = f"""{SET_UP}
def batches(loader):
    while True:
        for batch in loader:
            yield batch

model = build()
optimizer = torch.optim.Adam(model.parameters(), 0.01)
stream = batches(DataLoader(Noisy(), 12, shuffle=True))
other = DataLoader(Noisy(), 17, shuffle=True, drop_last=True)
iterator = iter(other)
x = next(stream)
step, best = 0, 1e9
while True:
    optimizer.param_groups[0]["lr"] = 0.01 / (1 + step)
    try:
        y = next(iterator)
    except StopIteration:
        iterator = iter(other)
        y = next(iterator)
    for _ in range(2):
        loss = (model(x) - y.mean(0)).square().mean()
        x = next(stream)
        loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    best = min(best, loss.item())
    step += 1
    if step == 40:
        break
torch.save([model.state_dict(), best], "result.pt")
"""
ACCELERATE = f"""{SET_UP}
from accelerate import Accelerator
from tqdm import tqdm

def main():
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = build()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    loader = DataLoader(Noisy(), 6 // accelerator.num_processes, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    bar = tqdm(range(40))
    for epoch in range(4):
        total = 0
        for x in loader:
            with accelerator.accumulate(model):
                loss = (model(x) - x).square().mean()
                total += loss.detach()
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                bar.update(1)
        torch.save([list(model.parameters()), total, bar.n], f"result{{accelerator.process_index}}-{{epoch}}.pt")

main()
"""


NO_WORKERS = "num_workers=0"
WORKERS = "num_workers=2"
FORKED_WORKERS = "num_workers=2, multiprocessing_context='fork'"


def epochs(wrap="pass", workers=NO_WORKERS):
    return EPOCHS.replace("WRAP", wrap).replace("WORKERS", workers)


MODULES = {"engine.py": ENGINE, "meters.py": METERS}


@pytest.mark.parametrize(
    ("ranks", "wrap", "workers"),
    [
        pytest.param(1, "pass", WORKERS, id="workers", marks=pytest.mark.long),
        pytest.param(1, "pass", FORKED_WORKERS, id="forked workers", marks=pytest.mark.long),
        pytest.param(2, FULLY_SHARD, NO_WORKERS, id="fsdp2", marks=pytest.mark.long),
        pytest.param(
            3,
            "model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1e-4)",
            NO_WORKERS,
            id="ddp",
            marks=pytest.mark.long,
        ),
    ],
)
def test_an_epoch_function_in_another_module(make_loop, ranks, wrap, workers):
    assert make_loop(epochs(wrap, workers), MODULES, ranks=ranks).kill_and_resume() is None


@pytest.mark.parametrize(
    ("ranks", "wrap", "workers"),
    [
        pytest.param(1, "pass", WORKERS, id="workers"),
        pytest.param(1, "pass", FORKED_WORKERS, id="forked workers", marks=pytest.mark.long),
        pytest.param(2, FULLY_SHARD, NO_WORKERS, id="fsdp2", marks=pytest.mark.long),
    ],
)
def test_the_first_step_after_a_resume_has_its_earlier_batch_id(make_loop, ranks, wrap, workers):
    job = make_loop(epochs(wrap, workers), MODULES, ranks=ranks)
    earlier_id = job.attempt(kill_at=SAVED + 1).heartbeat().read().batch
    assert earlier_id is not None

    resumed = job.attempt(kill_at=SAVED + 1)
    assert (resumed.resumed_at, resumed.heartbeat().read().batch) == (SAVED, earlier_id), resumed.story()


@pytest.mark.long
def test_other_random_numbers_on_one_rank_explain_the_weights_of_all(make_loop):
    draws = "torch.rand(1 + (os.environ['RANK'] == '1' and 'KILL_AT' in os.environ)); loss = "
    engine = "import os, torch" + ENGINE.replace("loss = ", draws)
    job = make_loop(epochs(DDP), MODULES | {"engine.py": engine}, ranks=2)
    job.attempt(KILLED)
    last = job.attempt()
    assert (last.code, last.resumed_at) == (0, SAVED), last.story()
    assert last.risks == ["generators-differ: after the resume, step 25 has other random numbers than before"]


MANAGERS = """
import contextlib, time

@contextlib.contextmanager
def timed(name):
    began = time.time()
    yield
    print(name, time.time() - began)

@contextlib.contextmanager
def drift(tensor):
    before = tensor.clone()
    yield
    print(tensor - before)

class Drift(contextlib.nullcontext):
    def __init__(self, tensor):
        self.enter_result = self
        self.before = tensor.clone()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "named"),
    [
        ("means.append(average[0].sum().item() + ", "holds the result of another call"),
        ("means.append(optimizer.param_groups[0]['lr'] + ", "holds optimizer.param_groups[0]['lr']"),
        ("with managers.drift(average[0]):\n            means.append(", "context manager at train.py"),
        ("with managers.Drift(average[0]):\n            means.append(", "context manager at train.py"),
        ("with managers.timed('a'), managers.Drift(average[0]) as one:\n            means.append(epoch + ", None),
    ],
)
def test_a_value_that_no_variable_holds_is_refused(make_loop, start, named):
    text = epochs().replace("means.append(", start).replace("import fault", "import fault, managers")
    risks = make_loop(text, MODULES | {"managers.py": MANAGERS}).attempt().risks
    assert named in risks[0] if named else not risks


@pytest.mark.long
def test_a_while_loop_with_an_endless_generator_and_an_iterator_that_it_replaces(make_loop):
    assert make_loop(WHILE).kill_and_resume() is None


@pytest.mark.extended
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.long
def test_an_accelerate_loop_that_accumulates(make_loop, ranks):
    assert make_loop(ACCELERATE, ranks=ranks).kill_and_resume() is None


@pytest.mark.long
def test_a_resumed_loop_is_saved_and_resumed_again(make_loop):
    job = make_loop(epochs(), MODULES)
    job.change(save_every_steps=4)
    job.attempt(kill_at=14)
    assert job.attempt(kill_at=19).resumed_at == 12
    assert job.attempt(kill_at=34).resumed_at == 16
    last = job.attempt()
    assert (last.code, last.resumed_at, job.differences()) == (0, 32, []), last.story()
    assert [attempt.risks + attempt.warnings for attempt in job.attempts] == [[]] * 4
