"""No field is accepted and ignored."""

import json
from pathlib import Path

import pytest

from zrun.agent.launch.command import INHERITED_FIELDS, command_context
from zrun.cli.commands.running import launch
from zrun.cli.main import main
from zrun.launch.start.unused_fields import Way, find_unused
from zrun.spec.job import JobSpec
from zrun.spec.load import load_job


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("train.sh").write_text("torchrun train.py\n")


def write(fields, run="train.py"):
    Path("job.yaml").write_text(f"{{name: toy, run: {run}, {fields}}}")
    return Path("job.yaml")


@pytest.mark.parametrize(
    ("fields", "way", "unused"),
    [
        ("nodes: '2:4', placement: {spares: 1, gather: 9s}, image: i, slurm: {qos: q}", Way.SBATCH, []),
        ("image: i, slurm: {qos: q}", Way.UNKNOWN, []),
        ("image: i, slurm: {qos: q}", Way.KUBERNETES, ["slurm.qos"]),
        ("image: i, resources: {cpus: 4, gpus: 8}", Way.GIVEN_NODES, ["resources.cpus, image"]),
        ("nodes: '1:2', placement: {spares: 1}", Way.LOCAL, ["placement.spares, a range of nodes"]),
        ("nodes: 2, placement: {spares: 1, hosts: [a, b, c]}", Way.GIVEN_NODES, []),
        ("nodes: 2, placement: {spares: 1, hosts: [a, b, c], exclude: [c]}", Way.UNKNOWN, ["placement.spares"]),
        ("placement: {spares: 1}, restart: {policy: never}", Way.UNKNOWN, ["placement.spares"]),
        ("nodes: 2, placement: {gather: 9s}", Way.UNKNOWN, ["placement.gather"]),
        ("watchdog: {node_check_at_start: true}", Way.UNKNOWN, ["watchdog.node_check_at_start"]),
        ("launcher: torchrun, standby: {paced: false}", Way.UNKNOWN, ["standby.paced"]),
    ],
)
def test_which_fields_cannot_take_effect(fields, way, unused):
    assert [text.partition(" cannot ")[0] for text in find_unused(load_job(write(fields)), way)] == unused


def test_spares_need_a_larger_allocation():
    spec = load_job(write("nodes: 2, placement: {spares: 1}"))
    assert [len(find_unused(spec, Way.GIVEN_NODES, allocated)) for allocated in (2, 3)] == [1, 0]


def test_check_and_launch_warn_of_spares_and_a_range_for_a_shell_script(capsys, monkeypatch):
    write("nodes: '2:4', placement: {spares: 1}", run="bash train.sh")
    assert main(["check", "--json"]) == 0
    output = capsys.readouterr()
    spares, node_range = json.loads(output.out)["not_in_force"]
    assert spares.startswith("placement.spares")
    assert node_range.startswith("a range of nodes")

    monkeypatch.setattr(launch, "launch_embedded", lambda *_: 0)
    assert main(["launch", "job.yaml"]) == 0
    for said in (output.err, capsys.readouterr().err):
        assert f"warning: {spares}" in said
        assert f"warning: {node_range}" in said


def test_in_front_of_a_launcher_only_the_fields_of_its_launches_apply(capsys):
    assert main(["--dry-run", "--set=env.A=b", "--set=stop_grace=9s", "--set=setup=ls", "bash", "train.sh"]) == 0
    assert "warning: env.A, setup cannot take effect" in capsys.readouterr().err


def test_each_field_reaches_the_launches_of_a_command_or_applies_to_the_command_itself():
    """For a new field, decide which it is."""
    process = {"run", "workdir", "setup", "env", "python", "active_python", "launcher", "once_per_node", "torchrun"}
    nodes = {"nodes_min", "nodes_max", "nproc_per_node", "resources", "placement", "image", "slurm"}
    identity = {"name", "version", "plan", "has_own_seed"}
    assert set(JobSpec.__struct_fields__) - set(INHERITED_FIELDS) == process | nodes | identity


def test_a_tools_launches_get_its_labels_and_its_choice_of_torchrun():
    spec = load_job(write("once_per_node: true, launcher: torchrun, labels: {team: a}"))
    fields = command_context(spec, Path("runs"), {}).fields
    assert (fields["labels"], fields["standby"]["enabled"]) == ({"team": "a"}, False)
