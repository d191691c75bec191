"""Commands find a run that the registry lacks, in ./runs or by its path, and change it only if it is named exactly."""

import json
import os
import shutil

import pytest

from zrun.cli.main import main
from zrun.client import registry
from zrun.client.job import Job
from zrun.client.lookup import find
from zrun.core.errors import Exit, UsageError

CHANGES = ["stop", "save", "restart", "resume", "profile", "debug", "ckpt pin 5", "ckpt unpin 5", "ckpt prune"]


@pytest.fixture
def make_unlisted(make_run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def make(job, **options):
        folder = make_run(job, **options)
        registry.registry_path().unlink()
        return folder

    return make


@pytest.mark.parametrize("argument", [[], ["gpt2"], ["gpt2-00"], ["gpt2-0000aa"], ["runs/gpt2-0000aa/"]])
def test_status_logs_and_ls_search_the_folder(make_unlisted, write_log, capsys, argument):
    write_log(make_unlisted("gpt2-0000aa", state="FAILED"), 1, 0, ["the last words"])
    main(["status", "--json", *argument])
    assert json.loads(capsys.readouterr().out)["state"] == "FAILED"
    assert main(["logs", *argument]) == 0
    assert "the last words" in capsys.readouterr().out
    assert main(["ls", "--json"]) == 0
    assert [row["job"] for row in json.loads(capsys.readouterr().out)] == ["gpt2-0000aa"]


@pytest.mark.parametrize("argument", [[], ["gpt2"], ["gpt2-00"]])
@pytest.mark.parametrize("command", CHANGES)
def test_a_change_needs_the_id_or_the_path(make_unlisted, coordinator, capsys, command, argument):
    colleague = coordinator(make_unlisted("gpt2-0000aa", state="RUNNING"))
    assert main([*command.split(), *argument]) == Exit.WRONG_USE
    assert "give its id or its path" in capsys.readouterr().err
    assert colleague.told == []


@pytest.mark.parametrize("argument", ["gpt2-0000aa", "runs/gpt2-0000aa"])
def test_the_id_or_the_path_stops_it(make_unlisted, coordinator, argument):
    own = coordinator(make_unlisted("gpt2-0000aa", state="RUNNING"))
    with pytest.raises(UsageError, match="somebody else's"):
        Job.find().stop()
    assert main(["stop", argument]) == 0
    assert [what for what, _ in own.told] == ["stop"]


def test_only_the_id_or_the_path_deletes_it(make_unlisted):
    folder = make_unlisted("gpt2-0000aa", state="FAILED")
    assert main(["clean", "--older-than", "0s", "--yes"]) == 0
    assert main(["rm", "--yes", "gpt2"]) == Exit.WRONG_USE
    assert folder.root.exists()
    assert main(["rm", "--yes", "runs/gpt2-0000aa"]) == 0
    assert not folder.root.exists()


def test_a_registered_run_stays_the_default_and_is_listed_once(make_unlisted, make_run, capsys):
    newer = make_unlisted("gpt2-0000bb", state="FAILED")
    own = make_run("gpt2-0000aa", state="FAILED")
    os.utime(newer.spec_json, (0, 2**32))
    assert find(None).folder == find("gpt2").folder == own
    assert not find(None).is_guessed
    main(["ls", "--json"])
    assert [row["job"] for row in json.loads(capsys.readouterr().out)] == [newer.job, own.job]


def test_beside_a_copy_the_id_means_the_copy(make_run, tmp_path, monkeypatch):
    original = make_run("gpt2-0000aa", state="FAILED")
    copy = shutil.copytree(original.root, tmp_path / "copy/runs" / original.job)
    monkeypatch.chdir(tmp_path / "copy")
    assert find(str(original.root)).folder == original
    assert main(["resume"]) == Exit.WRONG_USE
    assert main(["rm", "--yes", original.job]) == 0
    assert (original.root.exists(), copy.exists()) == (True, False)


def test_other_programs_folders_are_no_runs(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("Jan01_12-00-00_host", "exp-2026"):
        (tmp_path / "runs" / name).mkdir(parents=True)
    (tmp_path / "runs/notes-0001").touch()
    assert main(["status"]) == main(["status", "runs/exp-2026"]) == Exit.NOT_FOUND
    assert "is not a readable run directory" in capsys.readouterr().err


def test_a_standing_coordinators_run_is_not_taken_for_an_interrupted_one(make_unlisted, capsys):
    folder = make_unlisted("gpt2-0000aa", state="RUNNING")
    folder.environment_file.write_text("{}")
    assert find(folder.job).status()["condition"] == "UNKNOWN"
    assert main(["resume", folder.job]) == Exit.WRONG_USE
    assert "--coordinator URL" in capsys.readouterr().err
