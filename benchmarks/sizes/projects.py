"""Writes a project of some size into the current directory, with the product's own writers.

python -m benchmarks.sizes.projects NAME SIZE
"""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from benchmarks.sizes import history
from benchmarks.sizes.rows import JOB

from zrun.agent.logs.parse import LogSource
from zrun.agent.logs.splitter import LineSplitter
from zrun.client import registry
from zrun.coordinator.embedded import read_spec
from zrun.core import env
from zrun.core.batches.batch_id import BatchId
from zrun.core.run_dir import RunFolder
from zrun.core.strings.redact import Redactor
from zrun.formats.batches.records import RecordWriter
from zrun.formats.metrics.records import Record
from zrun.launch import runs
from zrun.launch.command_record import CommandRecord
from zrun.launch.job_file_record import JobFileRecord
from zrun.spec.identity.invocation import Invocation
from zrun.spec.job import Backoff, Budgets, JobSpec, Restart, Watchdog, spec_to_dict
from zrun.spec.write import to_yaml

_BEGAN = 1_767_225_600.0
_JOB_FILE = "name: train\nrun: train.py\n"
_LINE = b"step 12345 | loss 2.3456 | lr 3.0e-04 | 81234 tokens/s\n"
_STORED_LINE_BYTES = 230
_LOOP = """
import os, signal, torch

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
done = 0
if os.path.exists("out/last.pt"):
    saved = torch.load("out/last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["step"]
for step in range(done + 1, 21):
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if step % 5 == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "out/last.pt")
    if step == 12 and not done:
        os.kill(os.getpid(), signal.SIGKILL)
"""


def make_run(*, ranks: int = 2, attempts: int = 1, saves: int = 1, steps_per_save: int = 100) -> RunFolder:
    """Write a run that was stopped, without the files of its ranks."""
    Path("train.py").write_text("print('done')\n")
    restart = Restart(max_restarts=10_000, budgets=Budgets(crash=None), backoff={"crash": Backoff(0.0, 0.0)})
    spec = JobSpec(
        "train",
        ["train.py"],
        workdir=str(Path.cwd()),
        nproc_per_node=ranks,
        restart=restart,
        watchdog=Watchdog(enabled=False),
    )
    folder = runs.make_folder(Path("runs").absolute(), spec.name, JOB)
    runs.write_job(folder, spec_to_dict(spec), to_yaml(spec))
    registry.register(JOB, spec.name, folder.root)
    history.play(folder, attempts=attempts, saves=saves, steps_per_save=steps_per_save)
    return folder


def write_log(folder: RunFolder, attempt: int, rank: int, lines: int) -> None:
    """Write five lines for each second, and then an error."""
    splitter = LineSplitter(LogSource(JOB, attempt, history.NODE, rank, rank, "stdout"), None, None)
    redactor = Redactor([])
    folder.attempt_logs(attempt).mkdir(parents=True, exist_ok=True)
    outputs = [_LINE * 5] * (lines // 5) + [b"ERROR: the last line\n"]
    with folder.rank_log(attempt, rank).open("wb") as file:
        for second, output in enumerate(outputs):
            file.writelines(splitter.convert(output, _BEGAN + second, redactor, whole=True).parts)


def write_steps(folder: RunFolder, attempt: int, steps: range) -> None:
    """Write rank 0's metrics, and the batch records of two ranks."""
    folder.metrics.mkdir(exist_ok=True)
    with folder.node_metrics(history.NODE).open("ab") as file:
        for n, step in enumerate(steps, 1):
            file.write(Record(_BEGAN + step, attempt, 0, step, n, {"loss": 1 / step, "lr": 3e-4}).to_line())

    folder.batch_records(attempt).mkdir(parents=True)
    for rank in range(2):
        with closing(RecordWriter(folder.batch_records(attempt), rank)) as writer:
            for step in steps:
                samples = f"[{2 * step + rank},1001,1002,1003,1004,1005,1006,1007]"
                writer.write(str(BatchId(0, step, rank)), samples=samples, step=step)


def log(megabytes: int) -> None:
    folder = make_run(ranks=8)
    for rank in range(8):
        write_log(folder, 1, rank, megabytes * 10**6 // 8 // _STORED_LINE_BYTES)


def ranks(count: int) -> None:
    folder = make_run(ranks=count)
    for rank in range(count):
        write_log(folder, 1, rank, 1000)


def steps(count: int) -> None:
    folder = make_run(saves=count // 100)
    write_steps(folder, 1, range(1, count + 1))


def attempts(count: int) -> None:
    folder = make_run(attempts=count, steps_per_save=1000)
    for attempt in range(1, count + 1):
        write_steps(folder, attempt, range(1000 * attempt - 999, 1000 * attempt + 1))
        for rank in range(2):
            write_log(folder, attempt, rank, 100)


def _copy_first_run(count: int, command: list[str]) -> list[RunFolder]:
    """Run a script that ends at once, and return copies of its run. Those with even numbers are a year old."""
    Path("train.py").write_text("print('done')\n")
    subprocess.run([sys.executable, "-m", "zrun.cli.main", *command], check=True, capture_output=True)
    [first] = Path("runs").absolute().glob("train-*")
    folders = [RunFolder(first.with_name(f"train-{number:06x}")) for number in range(count)]
    for number, folder in enumerate(folders):
        shutil.copytree(first, folder.root, ignore=shutil.ignore_patterns("journal.db*", "*.sock"))
        folder.verdict_file.write_text(folder.verdict_file.read_text().replace(first.name, folder.job))
        if number % 2 == 0:
            os.utime(folder.verdict_file, (0, time.time() - 365 * 86400))
        registry.register(folder.job, "train", folder.root)
    return folders


def repeats(count: int) -> None:
    folders = _copy_first_run(count, ["train.py"])
    spec, _ = read_spec(folders[0])
    identity = Invocation.of(spec, env.snapshot(), time.time()).identity
    for folder in folders:
        CommandRecord.of(folder, identity, has_twin=False).write(folder.root)


def sweep(count: int) -> None:
    Path("job.yaml").write_text(_JOB_FILE)
    folders = _copy_first_run(count, ["launch", "job.yaml", "--", "--seed=0"])
    spec, fields = read_spec(folders[0])
    for seed, folder in enumerate(folders, 1):
        folder.spec_json.write_text(json.dumps(fields | {"run": ["train.py", f"--seed={seed}"]}, indent=2))
        JobFileRecord.of(spec, _JOB_FILE, [f"--seed={seed}"], [], []).write(folder)


def _write_checkpoints(count: int, *, tensors: int, megabytes: int) -> None:
    import torch

    from zrun.state.checkpointer import Checkpointer
    from zrun.state.components.progress import Progress
    from zrun.state.components.train_state import TrainState

    folder = make_run()
    model = torch.nn.ParameterList(torch.ones(megabytes * 10**6 // 4 // tensors) for _ in range(tensors))
    saver = Checkpointer(folder.checkpoints, job=JOB, name="train", attempt=1, rank=0, world_size=1, seed=0, warn=print)
    saver.claim(0)
    for step in range(1, count + 1):
        saver.request(TrainState(model), Progress(step), {})
        saver.wait_for_result()
    torch.save(model.state_dict(), "model.pt")


def checkpoints(count: int) -> None:
    _write_checkpoints(count, tensors=2000, megabytes=1)


def tensors(count: int) -> None:
    _write_checkpoints(1, tensors=count, megabytes=1)


def weights(megabytes: int) -> None:
    _write_checkpoints(1, tensors=100, megabytes=megabytes)


def files(count: int) -> None:
    """Half of the files lie in the project's data, and half beside the script's checkpoint."""
    Path("train.py").write_text(_LOOP)
    for folder in map(Path, ("data", "out")):
        folder.mkdir()
        for number in range(count // 2):
            (folder / f"{number}.png").touch()


if __name__ == "__main__":
    globals()[sys.argv[1]](int(sys.argv[2]))
