"""Installs and starts the other fault-tolerant launchers that recover.py compares against.

    python benchmarks/peers.py FOLDER     # makes an environment there, on top of this one

They are not a zrun extra because their dependencies conflict with zrun's. Each is started with its documented command.
dlrover 0.6.1 omits an argument that torch 2.13 requires; `python benchmarks/peers.py FOLDER --dlrover ...` supplies it.
"""

import functools
import os
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Sequence
from pathlib import Path
from typing import Final

PACKAGES: Final = (
    "torchft==0.2.0",
    "nvidia-resiliency-ext",
    "dlrover==0.6.1",
    "opentelemetry-api==1.39.*",
    "opentelemetry-sdk==1.39.*",
    "opentelemetry-exporter-otlp-proto-http==1.39.*",
    "grpcio",
    "protobuf",
    "nvidia-ml-py",
    "pynvml",
    "deprecated",
    "defusedxml",
    "requests",
    "setuptools",
    "kubernetes",
)
PEERS: Final = ("torchft", "nvrx", "dlrover")
Start = tuple[dict[str, str], list[str]]
"""Extra environment variables and a command line."""


def make(folder: Path) -> None:
    """Raises subprocess.CalledProcessError if pip cannot install them."""
    venv.create(folder, with_pip=True)
    here = sysconfig.get_path("purelib")
    vars_ = {"base": str(folder), "platbase": str(folder)}
    (Path(sysconfig.get_path("purelib", "venv", vars_)) / "this.pth").write_text(
        here + "\n"
    )  # torch is not installed twice
    pip = [str(folder / "bin" / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "--no-deps", *PACKAGES[:3]], check=True)
    subprocess.run([*pip, *PACKAGES[3:]], check=True)


def commands(peer: str, bin_dir: Path, port: int, script: Sequence[str]) -> list[Start]:
    """Return the processes to start, in order, for two ranks in total."""
    python = str(bin_dir / "python")
    usual = ["--standalone", "--max-restarts=100"]
    if peer == "nvrx":
        return [({}, [str(bin_dir / "ft_launcher"), *usual, "--nproc-per-node=2", *script])]
    if peer == "dlrover":
        options = ["--standalone", "--max_restarts=100", "--nproc_per_node=2"]
        return [({}, [python, __file__, str(bin_dir.parent), "--dlrover", *options, *script])]
    lighthouse = [str(bin_dir / "torchft_lighthouse"), "--min_replicas", "1", "--bind", f"127.0.0.1:{port}"]
    here = {"TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}"}
    replica = [python, "-m", "torch.distributed.run", *usual, "--nproc-per-node=1", *script, "--torchft"]
    return [({}, lighthouse), *(({**here, "REPLICA": str(number)}, replica) for number in range(2))]


def _dlrover(arguments: list[str]) -> None:
    from dlrover.trainer.torch import elastic_run

    elastic_run.SubprocessHandler = functools.partial(elastic_run.SubprocessHandler, numa_options=None)
    os.environ["PYTHON_EXEC"] = sys.executable
    elastic_run.main(arguments)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        raise SystemExit(__doc__)
    if sys.argv[2:3] == ["--dlrover"]:
        _dlrover(sys.argv[3:])
    else:
        make(Path(sys.argv[1]))
