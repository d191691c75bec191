"""torchrun command lines, up to the point at which a job would start."""

import socket
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from zrun.cli.commands.running import torchrun_form
from zrun.cli.commands.running.run import read_request
from zrun.cli.launcher.first_node import _check_same_job
from zrun.cli.main import main
from zrun.core.errors import UsageError
from zrun.launch import rendezvous
from zrun.launch.command_form import Form
from zrun.spec.job import JobSpec
from zrun.spec.launchers import installed_torchrun
from zrun.spec.load import load_job
from zrun.spec.write import to_yaml


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


def dry_run(capsys, *words):
    assert main(["--dry-run", *words]) == 0
    Path("dry.yaml").write_text(capsys.readouterr().out)
    return load_job(Path("dry.yaml"))


def test_options_win_over_pet_variables_and_the_scripts_arguments_are_untouched(capsys, monkeypatch):
    for name, value in {"PET_NNODES": "2", "PET_NPROC_PER_NODE": "3", "PET_MODULE": "0"}.items():
        monkeypatch.setenv(name, value)
    script = ["train.py", "--help", "--nnodes", "9", "$HOME", "", "a b"]
    job = dry_run(capsys, "--nproc_per_node=8", "--set", "seed=3", *script)
    assert (job.name, job.run, job.nodes_max, job.nproc_per_node, job.seed) == ("train", script, 2, 8, 3)


@pytest.mark.parametrize("prefix", [[], ["torchrun"], ["job.yaml", "--", "zrun"]])
def test_init_writes_the_job_that_the_command_would_run(capsys, prefix):
    command = ["--nproc-per-node", "8", "--max-restarts", "20", "train.py", "--name", "a $b"]
    assert main(["init", "--name", "train", *prefix, *command]) == 0
    assert "\nnproc_per_node: 8\n" in Path("job.yaml").read_text()
    assert load_job(Path("job.yaml")) == dry_run(capsys, "--set", "checkpoint.every=auto", *command)


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("job.yaml", "zrun launch job.yaml"),
        ("trian.py", "did you mean train.py?"),
        ("stauts", "did you mean `zrun status`?"),
        ("xyzzy", "`zrun --help` lists the commands"),
        ("--nproc-per-nod3 2 train.py", "did you mean --nproc-per-node?"),
        ("--num_processes 2 train.py", "`zrun accelerate launch --num_processes …`, or use --nproc-per-node"),
        ("--mixed_precision=bf16 train.py", "it is an option of accelerate launch"),
        ("--num_gpus=2 train.py", "`zrun deepspeed --num_gpus …`, or use --nproc-per-node"),
        ("--lr 0.1 train.py", "put the script's options after the script"),
        ("--node-rank 1 train.py", "add --nnodes"),
        ("--resume --fresh train.py", "contradicts"),
        ("--nnodes 2 --node-rank 2 train.py", "--node-rank: 2 is too large"),
        ("--nnodes 2 --rdzv-backend etcd train.py", "etcd is not supported"),
        ("--nnodes 2 --rdzv-endpoint localhost:0 train.py", "a fixed port"),
    ],
)
def test_a_wrong_command_names_the_cause(capsys, command, cause):
    assert main(command.split()) == 2
    assert cause in capsys.readouterr().err
    assert not Path("runs").exists()


def test_node_names_sort_by_node_rank():
    names = []
    for rank in range(12):
        with rendezvous.claim_node(rendezvous.parse({"node-rank": str(rank)}, 12, print), 12) as node:
            names.append(node.name)
    assert names == sorted(set(names))


def test_one_of_several_commands_on_the_endpoints_machine_is_first(tmp_path):
    meeting = rendezvous.parse({"rdzv-backend": "c10d", "rdzv-id": str(tmp_path)}, 2, print)
    with rendezvous.claim_node(meeting, 2) as one, rendezvous.claim_node(meeting, 2) as two:
        assert (one.hosts_coordinator, two.hosts_coordinator, one.name < two.name) == (True, False, True)


def test_a_taken_port_is_reported(capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert main(["--nnodes=2", f"--master-port={taken.getsockname()[1]}", "train.py"]) == 2
    assert "held by process" in capsys.readouterr().err


def test_a_node_may_have_its_own_arguments_and_ranks_but_not_another_number_of_nodes():
    first = JobSpec("train", ["train.py"], nodes_max=2, nproc_per_node=8)
    _check_same_job(replace(first, run=["train.py", "--node=1"], nproc_per_node=4), to_yaml(first))
    with pytest.raises(UsageError, match="--nnodes is 1:3 on this node, but 1:2"):
        _check_same_job(replace(first, nodes_max=3), to_yaml(first))


def test_an_operators_pod_without_a_token_or_a_volume_refuses_before_it_waits(capsys, monkeypatch):
    monkeypatch.setattr("zrun.launch.node_access.kind_of", lambda _: "overlay")
    monkeypatch.setattr(rendezvous, "resolve", lambda _: [])
    for name, value in {"KUBERNETES_SERVICE_HOST": "set", "PET_NNODES": "2", "PET_MASTER_ADDR": "job-node-0-0"}.items():
        monkeypatch.setenv(name, value)
    for rank in "01":
        assert main(["--node-rank", rank, "train.py"]) == 4
        assert "valueFrom: {secretKeyRef:" in capsys.readouterr().err


def test_the_installed_torchruns_options_are_read_as_its_parser_has_them():
    from torch.distributed.run import get_args_parser

    actions = [action for action in get_args_parser()._actions if action.option_strings and action.dest != "help"]
    assert installed_torchrun.read_options() == {action.dest.replace("_", "-"): action.nargs == 0 for action in actions}


@pytest.mark.parametrize("start", [["--dry-run"], ["run", "--dry-run", "torchrun"]])
def test_an_option_of_a_newer_torchrun_is_accepted_and_named(capsys, monkeypatch, start):
    source = "p.add_argument('--new-flag', action=check_env); p.add_argument('--new-size', '--new_size', action=env)"
    monkeypatch.setattr(installed_torchrun, "read_source", lambda: source)
    assert main([*start, "--new_size", "3", "--exit-barrier-timeout", "9", "--new-flag", "train.py"]) == 0
    said = capsys.readouterr().err
    assert all(f"ignoring --{name}" in said for name in ("new-size", "new-flag", "exit-barrier-timeout"))
    assert main([*start, "--new-typo", "train.py"]) == 2


def test_the_option_for_a_line_prefix_wins_over_its_variable(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE", "unused")
    pairs, program = torchrun_form.parse(["--tee=3", "--log_line_prefix_template=${hostname} ${rank}:", "train.py"])
    layout = read_request(Form.RANKS, dict(pairs), pairs, program).output_layout
    assert layout.prefix_of(SimpleNamespace(rank=5, local_rank=0)) == f"{socket.gethostname()} 5:"
