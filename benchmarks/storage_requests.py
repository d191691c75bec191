"""The requests that a healthy job sends to its storage: `python -m benchmarks.storage_requests [RANKS ...]`.

The working directory, the run and the home are on sshfs, and a relay on loopback counts what reaches OpenSSH's
sftp-server. The job is an unedited script on default settings, which takes one step a second and saves nothing. It
needs root, sshfs and sftp-server.

`--trainer` uses Trainer in place of a plain loop, `--seconds` sets the time that is counted, `--bare` leaves zrun out,
and `--files` lists the requests of each file.
"""

import argparse
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

BIN = Path(sys.executable).parent
SERVER = "/usr/lib/openssh/sftp-server"
CACHES = "attr_timeout=3,entry_timeout=30,negative_timeout=30,dir_cache=no"
"""The shortest times for which an NFS client caches a file's attributes and a folder's entries, by default."""
WARM_STEPS = 10
"""The steps before the count begins."""

# The packet types of SFTP version 3: https://datatracker.ietf.org/doc/html/draft-ietf-secsh-filexfer-02#section-3
KINDS = "open close read write lstat fstat setstat fsetstat opendir readdir remove mkdir rmdir realpath stat rename"
REQUESTS = dict(enumerate([*KINDS.split(), "readlink", "symlink"], start=3))
HANDLE = 102
EXTENDED = 200

PACE = """
import os, sys, time, torch

def pace(step):
    time.sleep(1 - time.time() % 1)
    if os.environ["RANK"] == "0":
        with open(sys.argv[1], "a") as steps:
            print(step, file=steps)

rows = [{"x": x, "labels": x[0]} for x in torch.randn(40_000, 8)]

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x).squeeze(-1) - labels).square().mean()}
"""
LOOP = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Net(8, 1))
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(rows, batch_size=4, sampler=torch.utils.data.DistributedSampler(rows))
for step, batch in enumerate(loader):
    model(**batch)["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
"""
TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Pace(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        pace(state.global_step)

arguments = TrainingArguments("out", use_cpu=True, ddp_backend="gloo", save_steps=10_000, disable_tqdm=True)
Trainer(Net(8, 1), arguments, train_dataset=rows, callbacks=[Pace()]).train()
"""


def read_packets(stream: BinaryIO) -> Iterator[bytes]:
    while len(header := stream.read(4)) == 4:
        yield header + stream.read(int.from_bytes(header, "big"))


def read_string(packet: bytes, offset: int) -> bytes:
    (length,) = struct.unpack_from(">I", packet, offset)
    return packet[offset + 4 : offset + 4 + length]


class Relay:
    """Connects one client to an sftp-server, and counts its requests by kind and path."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, str]] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._opening: dict[bytes, bytes] = {}
        """The path of each request to open, by its id."""
        self._open: dict[bytes, bytes] = {}
        """The path of each handle."""
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with self._listener:
            client, _ = self._listener.accept()
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with client, subprocess.Popen([SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
            threading.Thread(target=self._answer, args=(server.stdout, client), daemon=True).start()
            for packet in read_packets(client.makefile("rb")):
                self._count(packet)
                server.stdin.write(packet)
                server.stdin.flush()
            server.terminate()

    def _answer(self, answers: BinaryIO, client: socket.socket) -> None:
        for packet in read_packets(answers):
            if packet[4] == HANDLE:
                self._open[read_string(packet, 9)] = self._opening.pop(packet[5:9])
            client.sendall(packet)

    def _count(self, packet: bytes) -> None:
        if packet[4] == EXTENDED:
            name = read_string(packet, 9)
            kind = name.decode().partition("@")[0].removeprefix("posix-")
            subject = read_string(packet, 13 + len(name))
        elif packet[4] in REQUESTS:
            kind = REQUESTS[packet[4]]
            subject = read_string(packet, 9)
        else:
            return  # the greeting
        if kind in ("open", "opendir"):
            self._opening[packet[5:9]] = subject
        self.requests.append((kind, os.fsdecode(self._open.get(subject, subject))))


@contextmanager
def mounted(volume: Path, mount_point: Path) -> Iterator[Relay]:
    relay = Relay()
    options = f"directport={relay.port},{CACHES}"
    subprocess.run(["sshfs", "-o", options, f"127.0.0.1:{volume}", mount_point], check=True)
    try:
        yield relay
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)


def wait_until(condition: Callable[[], bool], job: subprocess.Popen[bytes], output: Path) -> None:
    while not condition():
        if job.poll() is not None:
            sys.exit(f"the job has ended:\n{output.read_text()}")
        time.sleep(0.1)


def measure(ranks: int, options: argparse.Namespace) -> tuple[list[tuple[str, str]], int]:
    """Return the requests and the number of steps in the time that is counted."""
    with tempfile.TemporaryDirectory() as path:
        volume, mount_point, steps, output = (Path(path, name) for name in ("volume", "mount", "steps", "output"))
        (volume / "home").mkdir(parents=True)
        (volume / "train.py").write_text(PACE + (TRAINER if options.trainer else LOOP))
        mount_point.mkdir()
        steps.touch()
        command = ["torchrun", "--standalone", "--nproc-per-node", str(ranks), "train.py", str(steps)]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
        environment |= {"PATH": f"{BIN}:{os.environ['PATH']}", "HOME": str(mount_point / "home")}

        def count_steps() -> int:
            return len(steps.read_text().split())

        with mounted(volume, mount_point) as relay, output.open("w") as log:
            words = command if options.bare else ["zrun", *command]
            # With `cwd`, Popen would hold the GIL while the child waits for the relay.
            job = subprocess.Popen(["env", "-C", mount_point, *words], env=environment, stdout=log, stderr=log)
            try:
                wait_until(lambda: count_steps() >= WARM_STEPS, job, output)
                first_request = len(relay.requests)
                first_step = count_steps()
                end = time.monotonic() + options.seconds
                wait_until(lambda: time.monotonic() >= end, job, output)
                requests = [(kind, file.removeprefix(str(volume))) for kind, file in relay.requests[first_request:]]
                return requests, count_steps() - first_step
            finally:
                job.send_signal(signal.SIGTERM)
                job.wait()


def describe(kinds: Counter[str], minutes: float) -> str:
    return ", ".join(f"{count / minutes:.0f} {kind}" for kind, count in kinds.most_common())


def print_files(requests: list[tuple[str, str]], minutes: float) -> None:
    """Files whose names differ only in numbers share a line."""
    by_file: dict[str, Counter[str]] = {}
    for kind, file in requests:
        by_file.setdefault(re.sub(r"[0-9a-f]{6,}|\d+", "N", file), Counter())[kind] += 1
    for file, kinds in sorted(by_file.items(), key=lambda item: -item[1].total()):
        print(f"  {kinds.total() / minutes:5.0f}  {file or '/'}: {describe(kinds, minutes)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ranks", type=int, nargs="*", default=[2, 8])
    parser.add_argument("--seconds", type=float, default=60)
    for flag in ("--trainer", "--bare", "--files"):
        parser.add_argument(flag, action="store_true")
    options = parser.parse_args()
    if os.geteuid() or not shutil.which("sshfs") or not shutil.which(SERVER):
        parser.error("run this as root, with sshfs and openssh-sftp-server installed")

    minutes = options.seconds / 60
    for ranks in options.ranks:
        requests, steps = measure(ranks, options)
        kinds = describe(Counter(kind for kind, _ in requests), minutes)
        print(f"{ranks} ranks, a minute: {steps / minutes:.0f} steps, {len(requests) / minutes:.0f} requests ({kinds})")
        if options.files:
            print_files(requests, minutes)
        sys.stdout.flush()


if __name__ == "__main__":
    main()
