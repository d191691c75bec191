"""What the report of `zrun doctor --gpu` keeps, and what it hides."""

import getpass
import json
import socket

import pytest

from zrun.agent.launch import probe
from zrun.cli.main import main
from zrun.doctor.gpu_runs import GpuRuns
from zrun.doctor.report import FILE_NAME, Anonymizer, format_report

FACTS = {
    "zrun": "0.4.0",
    "kernel": "6.8.0-acme-lab",
    "python": {"version": "3.12.1", "torch": "2.9.0+cu128", "cuda": "12.8", "nccl": "2.27.5", "path": "/home/jo/py"},
    "gpus": {"found": [{"driver": "570.86.15"}]},
}
VARIABLES = {"ACCOUNT": "acme+/research-42", "DATA": "/mnt/Acme Lab/data", "HOME": "/home/jo", "DEBUG": "1"}
ANONYMIZER = Anonymizer(VARIABLES, ["pin7"], ["jo", "gpu-07.lab.example.org", ""], ["/home/jo/My Work"])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cannot run /home/jo/envs/x/bin/python: denied", "cannot run [path] denied"),
        ("no file '/scratch/other/a.bin' or ~other/b", "no file '[path]' or [path]"),
        ("in /home/jo/My Work/runs (nfs)", "in [path] (nfs)"),
        ("path=/mnt/Acme Lab/data/x", "path=[path]"),
        ("NCCL error in: /home/jo/torch/NCCLUtils.cpp:94, invalid", "NCCL error in: [path]/NCCLUtils.cpp:94, invalid"),
        ("node GPU-07: lost; gpu-07.lab.example.org:29500", "node [name]: lost; [name]:29500"),
        ("the job of jo failed in /tmp/jo", "the job of [name] failed in [path]"),
        ("to 10.1.2.3<4711> or [fe80::1c:2]:80", "to [address]<4711> or [[address]]:80"),
        ("GET https://me:pw@hub.example.org/a?b=c failed", "GET [url] failed"),
        ("refused acme+/research-42 and pin7", "refused [secret] and [secret]"),
        ("a long error that ends in acme+/rese", "a long error that ends in [secret]"),
        (f"bad hf_{'a' * 34}, password=hunter2", "bad [secret], password=[secret]"),
    ],
)
def test_private_parts_of_an_error_are_hidden(text, expected):
    assert ANONYMIZER.clean(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "0.06 GiB of shared memory (/dev/shm), 80 MB/s",
        "at 12:30:01, c10::Error on cuda:1 (0000:9b:00.0) with NCCL version 2.27.5",
    ],
)
def test_technical_text_is_kept(text):
    assert ANONYMIZER.clean(text) == text


def test_the_header_has_only_versions_and_harmless_settings():
    settings = ["disable_hooks=pinning", "env.A=b", "name=acme", "checkpoint.dir=acme", "checkpoint.memory_every=off"]
    assert format_report("0.4.0", FACTS, ["T4"], settings, [], ANONYMIZER).splitlines() == [
        "zrun 0.4.0, Python 3.12.1, Linux 6.8.0",
        "torch 2.9.0+cu128, CUDA 12.8, NCCL 2.27.5",
        "1 x T4, driver 570.86.15",
        "settings: disable_hooks=pinning env.A=... name=... checkpoint.dir=... checkpoint.memory_every=off",
    ]


@pytest.fixture
def broken_machine(tmp_path, monkeypatch):
    """torch fails with an error that names the user, the host, a folder and a variable's value."""
    error = f"OSError: {getpass.getuser()} on {socket.gethostname()} cannot open {tmp_path}/x for acme-research"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ACCOUNT", "acme-research")
    monkeypatch.setattr(probe, "probe_node", lambda *_: FACTS)
    monkeypatch.setattr("zrun.cli.commands.admin.doctor.judge_node", lambda *_: [])
    monkeypatch.setattr(GpuRuns, "find_gpus", lambda _: ([], error))


@pytest.mark.usefixtures("broken_machine")
def test_the_command_writes_the_report_even_if_nothing_could_run(tmp_path, capsys):
    assert main(["doctor", "--gpu", "--json"]) == 1
    result = json.loads(capsys.readouterr().out)
    assert result["report"].endswith("OSError: [name] on [name] cannot open [path] for [secret]")
    assert result["report_file"] == str(tmp_path / FILE_NAME)
    assert (tmp_path / FILE_NAME).read_text() == result["report"] + "\n"


@pytest.mark.usefixtures("broken_machine")
def test_a_report_that_cannot_be_written_is_still_printed(tmp_path, capsys):
    (tmp_path / FILE_NAME).mkdir()
    assert main(["doctor", "--gpu"]) == 1
    printed = capsys.readouterr()
    assert "could not write" in printed.err
    assert printed.out.endswith("[secret]\n```\n")
