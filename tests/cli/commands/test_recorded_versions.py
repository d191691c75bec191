"""`zrun describe` and a bundle give the versions with which the job ran."""

import json
import tarfile

import pytest

from zrun.cli.main import main
from zrun.wire import versions

COMMIT = "5a87beb4" * 5


@pytest.fixture
def run(make_run):
    folder = make_run("a-0000aa", state="FAILED")
    for attempt, node, torch in [(1, "z", "1.0.71"), (2, "z", "1.0.71"), (10, "b", "2.0.71")]:
        packages = {"torch": torch, "hf-token": "0.7.0.post1234", "secretstorage": "3.3.3"}
        git = versions.GitState("/code", COMMIT, modified=attempt > 2)
        folder.node_attempt(node, attempt).mkdir(parents=True)
        record = versions.Versions(attempt, "3.10.1", "/env/bin/python", packages, git, "0.11.0")
        versions.write(versions.locate(folder, node, attempt), record)
    return folder


def unpack(tmp_path):
    assert main(["bundle", "a", "-o", str(tmp_path / "b.tar.gz")]) == 0
    with tarfile.open(tmp_path / "b.tar.gz") as archive:
        for member in archive:
            path = tmp_path / "unpacked" / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
    return str(tmp_path / "unpacked" / "a-0000aa")


def described(job, capsys):
    capsys.readouterr()
    assert main(["describe", job, "--json"]) == 0
    return json.loads(capsys.readouterr().out)["versions"]


@pytest.mark.usefixtures("run")
def test_describe_gives_the_first_attempt_and_what_has_changed(capsys):
    assert main(["describe", "a"]) == 0
    first, later = capsys.readouterr().out.split("different at the start of attempt ")
    assert f"{COMMIT} in /code, no tracked file modified" in first
    assert "torch 1.0.71" in first
    assert later.startswith(f"10\n  commit: {COMMIT} in /code, with modified files\n")
    assert "packages: torch 2.0.71 (was 1.0.71)\n" in later


@pytest.mark.usefixtures("run")
def test_a_bundle_has_the_same_versions(tmp_path, capsys):
    own = described("a", capsys)
    assert [record["attempt"] for record in own] == [1, 10]
    assert described(unpack(tmp_path), capsys) == own


def test_a_run_without_a_valid_record_says_so(run, capsys):
    for path in run.root.rglob("versions.json"):
        path.write_text('{"attempt": 1, "pack')
    assert main(["describe", "a"]) == 0
    assert "versions: not recorded" in capsys.readouterr().out


@pytest.mark.usefixtures("run")
def test_commands_on_a_bundle_say_what_it_lacks(tmp_path, capsys):
    bundle = unpack(tmp_path)
    assert main(["status", "a"]) == 0
    assert "unpacked" not in capsys.readouterr().err
    assert main(["status", bundle]) == 0
    assert "unpacked bundle, which leaves out checkpoints, metrics" in capsys.readouterr().err
    for command in (["metrics"], ["batches"], ["ckpt", "ls"], ["resume"]):
        assert main([*command, bundle]) != 0
        assert "a bundle does not include the job's" in capsys.readouterr().err
