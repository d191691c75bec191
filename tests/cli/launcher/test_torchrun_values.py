"""The store's address and port, the role and the run id of a torchrun command, compared with torchrun's own."""

import socket
import uuid
from pathlib import Path

import pytest
from torch.distributed import run as real

from zrun.agent.launch import torchrun
from zrun.cli.launcher import torchrun_values
from zrun.core.errors import LaunchError
from zrun.spec.job import JobSpec, Torchrun
from zrun.spec.launchers.torchrun import PARSER
from zrun.wire.order import LaunchPlan


def resolve(command, *arguments):
    options = dict(PARSER.parse(command.split())[0])
    return torchrun_values.resolve(Torchrun(), options, None, JobSpec("a", ["train.py", *arguments]))


@pytest.mark.parametrize(
    "command",
    [
        "--local-addr localhost",
        "--standalone --local-addr localhost --master-port 1234 --rdzv-id x",
        "--master-port 1234 --role trainer --max-restarts 3",
        "--master-addr localhost --master-port 1234 --rdzv-id x",
        "--rdzv-endpoint localhost:1234 --master-port 99",
        "--rdzv-backend c10d --rdzv-endpoint localhost:1234 --rdzv-id x --local-addr 127.0.0.1",
    ],
)
def test_one_node_gets_torchruns_values(command, monkeypatch):
    configs = []
    monkeypatch.setattr(real, "elastic_launch", lambda config, **_: lambda *_: configs.append(config))
    monkeypatch.setattr(real.torch.multiprocessing, "_set_thread_name", lambda _: None)
    real.run(real.parse_args([*command.split(), "train.py"]))
    (config,), ours = configs, resolve(command)
    store = config.rdzv_endpoint if config.rdzv_backend == "static" else f"{config.local_addr}:0"
    assert (f"{ours.address}:{ours.port}", ours.role, ours.max_restarts) == (store, config.role, config.max_restarts)
    assert ours.run_id == config.run_id if ours.run_id else uuid.UUID(config.run_id)


def test_a_torch_with_a_default_port_keeps_it(monkeypatch):
    monkeypatch.setattr(torchrun_values, "_has_default_port", lambda: True)
    ours = resolve("")
    assert (ours.address, ours.port, ours.run_id) == ("127.0.0.1", 29500, "none")


def test_a_taken_port_is_replaced_unless_the_script_names_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    warnings = []

    def choose(*arguments):
        form = resolve(f"--master-port {port}", *arguments)
        return torchrun.store_port(JobSpec("a", [], torchrun=form), warnings.append)

    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert choose(f"--seed=1{port}") != port
        assert f"port {port} is held by" in warnings[0]
        with pytest.raises(LaunchError):
            choose(f"--url=tcp://localhost:{port}")
        Path("train.py").write_text(f"URL = 'tcp://localhost:{port}'")
        with pytest.raises(LaunchError):
            choose()
    assert choose() == port


def test_script_options_that_abbreviate_torchruns_reach_the_script(tmp_path):
    run = ["train.py", "--mo", "x", "--n", "--", "-r"]
    plan = LaunchPlan(attempt=1, node_rank=0, nnodes=1, nproc=1, master_addr="127.0.0.1", master_port=0, peers=[])
    parsed = real.parse_args(torchrun.command(JobSpec("a", run), plan, "a", 1, 1234, tmp_path)[3:])
    assert (parsed.module, parsed.training_script, parsed.training_script_args) == (True, "zrun.worker", run)
