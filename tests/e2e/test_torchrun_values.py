"""A torchrun command's port and variables reach the ranks: from a cold start, from standbys and on several nodes."""

import json
import os
import socket
import subprocess
import sys

import pytest
from tests.e2e.conftest import PATIENCE, ZRUN, until

from zrun.core.host.ports import free_port

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

SCRIPT = """
import json, os, pathlib, sys, time
seen = {"env": dict(os.environ), "argv": sys.argv[1:]}
import torch, torch.distributed as dist

rank, attempt = int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"]
seen["parent"] = pathlib.Path(f"/proc/{os.getppid()}/cmdline").read_text()
pathlib.Path(f"seen-{attempt}-{rank}.json").write_text(json.dumps(seen))
dist.init_process_group("gloo", sys.argv[1], rank=rank, world_size=2)
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
optimizer.step()
dist.barrier()
if attempt == "0" and os.environ.get("ZRUN_JOB"):
    while not pathlib.Path("fail").exists():
        time.sleep(0.05)
        optimizer.step()
    os._exit(7)
dist.destroy_process_group()
"""
INHERITED = {"SLURM_JOB_ID": "4711", "SLURM_PROCID": "0", "OMPI_MCA_btl": "tcp", "PET_ROLE": "trainer", "RANK": "9"}
ADDED = {"PYTHONHASHSEED", "TORCH_FR_DUMP_TEMP_FILE", "GLOO_SOCKET_IFNAME"}
VARYING = {"TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RESTART_COUNT"}


def start(folder, launcher, nodes, port):
    """Start the command once per node, all on this machine."""
    (folder / "train.py").write_text(SCRIPT)
    variables = os.environ | INHERITED | {"XDG_STATE_HOME": str(folder / "state"), "PET_MAX_RESTARTS": "3"}
    options = f"--nnodes {nodes} --nproc-per-node {2 // nodes} --master-addr localhost --master-port {port} --rdzv-id x"
    script = ["train.py", f"tcp://localhost:{port}", "--", "$local_rank"]
    return [
        subprocess.Popen([*launcher, *options.split(), f"--node-rank={node}", *script], cwd=folder, env=variables)
        for node in range(nodes)
    ]


def finish(processes):
    try:
        assert [process.wait(120 * PATIENCE) for process in processes] == [0] * len(processes)
    finally:
        for process in processes:
            process.terminate()


def seen(folder, attempt):
    ranks = [json.loads((folder / f"seen-{attempt}-{rank}.json").read_text()) for rank in (0, 1)]
    return [
        ({k: v for k, v in one["env"].items() if k not in ADDED | VARYING and not k.startswith("ZRUN_")}, one["argv"])
        for one in ranks
    ]


@pytest.mark.parametrize("nodes", [pytest.param(1, marks=pytest.mark.long), 2])
def test_a_script_that_names_the_port_sees_what_torchrun_gives_it_also_in_a_restart(tmp_path, nodes):
    port = free_port()
    finish(start(tmp_path, [sys.executable, "-m", "torch.distributed.run"], nodes, port))
    reference = seen(tmp_path, 0)

    processes = start(tmp_path, [*ZRUN], nodes, port)
    try:
        if nodes == 1:  # several nodes always restart from standbys
            until(
                "standbys",
                lambda: any("preparingstandbys" in compact(log) for log in tmp_path.glob("runs/*/agent.log")),
            )
        else:
            until(
                "the start", lambda: any('"RUNNING"' in one.read_text() for one in tmp_path.glob("runs/*/verdict.json"))
            )
    finally:
        (tmp_path / "fail").touch()
        finish(processes)
    assert seen(tmp_path, 0) == reference
    assert seen(tmp_path, 1) == reference
    assert "torch.distributed.run" not in json.loads((tmp_path / "seen-1-0.json").read_text())["parent"]


def compact(log):
    return log.read_text().replace(" ", "")


def test_a_taken_port_fails_a_script_that_names_it(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        (process,) = start(tmp_path, ZRUN, 1, port)
        assert process.wait(120 * PATIENCE) == 100
    (verdict,) = tmp_path.glob("runs/*/verdict.json")
    assert f"port {port} is held by process {os.getpid()}" in json.loads(verdict.read_text())["reason"]
