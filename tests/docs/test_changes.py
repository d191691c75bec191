"""The page of what zrun changes names every feature and variable that changes a job, and only switches that exist."""

import re
from pathlib import Path

import pytest

from zrun.agent.launch import line_buffering, rank_environment, torchrun
from zrun.cli.commands.running import torchrun_form
from zrun.core.command import injection
from zrun.core.hooks import table
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.core.run_dir import RunFolder
from zrun.spec import fields
from zrun.spec.job import JobSpec, Logs, Placement
from zrun.wire.order import LaunchPlan, Peer

PAGE = (Path(__file__).resolve().parents[2] / "docs/reference/changes.md").read_text()
NAMED = {word for code in re.findall(r"`([^`\n]+)`", PAGE) for word in re.split("[=,]", code)}

ONLY_OBSERVE = """
    thread-errors cleanup-processes cleanup-collectives shared-memory settings-files launcher-variables servers
    named-files polled-files
    boot-phase steps grad-scaler backward-loss sharded-scaler cuda-graphs data-loader read-times device-reads batch-ids dispatched-batch-ids
    eval-mode torch-save dcp-save child-saves child-files dcp-files
    dcp-state host-waits device-waits pipeline-stages safetensors-save
    fsdp1-modules fsdp2-modules joined-steps
    lightning-steps fabric-save accelerate-save deepspeed deepspeed-loss failed-requests device-monitor gpu-memory
    loader-imports standby-libraries trainer-steps set-up-end script-seed group-arguments
"""
"""The features that leave the script's results, files and processes alone."""
PARTS_OF = {
    "Session": "session-loader stream-workers accumulation device-steps pipeline-resume "
    "optimizer-audit scheduler-audit input-audit lazy-session",
    "ZrunCallback": "trainer-callback lightning-callback batch-seeding",
    "--capture-loop": "loop-capture loop-passes log-flushing",
    "checkpoint.memory_overlap": "snapshot-overlap",
    "loader-signals": "fork-server-signals shm-manager-signals",
    "resume-seeds": "resume-seeds-python resume-seeds-numpy resume-seeds-loaders",
    "zrun drill": "drill",
    "hub-uploads": "hub-scheduler hub-buckets hub-file-system",
    "ultralytics": "ultralytics-launcher",
    "joining": "invitation worker-signals worker-exits subprocess-exits worker-errors early-reads",
}
"""The features that the page describes under the name by which a user asks for them."""


def test_every_feature_that_changes_something_is_named():
    parts = {feature for whole, features in PARTS_OF.items() if whole in NAMED for feature in features.split()}
    assert table.FEATURES.keys() - NAMED - parts - set(ONLY_OBSERVE.split()) == set()


def test_the_exempt_features_exist():
    assert set(" ".join([ONLY_OBSERVE, *PARTS_OF.values()]).split()) - table.FEATURES.keys() == set()


def test_every_variable_that_a_rank_gets_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(rank_environment, "networks", lambda: {"eth0": "10.0.0.1/24"})
    monkeypatch.setattr(line_buffering, "find_stdbuf", lambda: "libstdbuf.so")
    spec = JobSpec("toy", ["train.py"], logs=Logs(line_buffered=True), placement=Placement(interface="eth0"))
    peers = [Peer("a", "10.0.0.1"), Peer("b", "10.0.0.2")]
    plan = LaunchPlan(
        attempt=1, node_rank=0, nnodes=2, nproc=1, master_addr="10.0.0.1", master_port=0, peers=peers, devices=[0]
    )
    paths = torchrun.AttemptPaths(RunFolder(tmp_path), "toy-abcdef", "a", 1, "0123456789ab")
    variables, _ = rank_environment.environment(spec, plan, paths, {}, {}, shim=1)
    assert {"NCCL_SOCKET_IFNAME", "LD_PRELOAD", "CUDA_VISIBLE_DEVICES"} <= variables.keys()
    assert [name for name in variables if name not in NAMED and not name.startswith("ZRUN_")] == []


@pytest.mark.parametrize("library", [Path("zrun-keep-path-0.so"), None], ids=["with a compiler", "without"])
def test_every_variable_that_a_command_gets_is_named(tmp_path, monkeypatch, library):
    monkeypatch.setattr(injection, "_library", lambda: library)
    folder = CommandFolder(tmp_path)
    folder.create(CommandContext(["bash", "train.sh"], "train", ".", "runs", "python"))
    assert injection.variables(folder, {}).keys() - NAMED == set()


def test_the_names_for_disable_hooks_exist():
    named = {name for names in re.findall(r"disable_hooks=([\w,.-]+)", PAGE) for name in names.split(",")}
    assert named
    assert named - set(table.names()) == set()


def test_the_job_fields_exist():
    blocks = {path.partition(".")[0] for path in fields.paths() if "." in path}
    named = {word for word in NAMED if "." in word and word.partition(".")[0] in blocks}
    assert named
    assert named - set(fields.paths()) == set()


def test_the_options_exist():
    named = {word.split()[0].removeprefix("--") for word in NAMED if word.startswith("--")}
    assert named
    assert named - set(torchrun_form.PARSER.names) == set()
