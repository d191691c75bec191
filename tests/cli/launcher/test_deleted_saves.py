"""A verdict names only the saves that exist."""

import errno
import json
import threading
from pathlib import Path

import pytest

from zrun.cli.launcher.follow import Viewer
from zrun.client.disk_use import without_deleted
from zrun.client.lookup import Target
from zrun.core.host import storage_thread


def failed_with(path):
    save = {"step": 50, "tier": "script", "path": str(path)}
    loss = {"step": 53, "value": "inf", "checkpoint": None, "script_save": save}
    return {"state": "FAILED", "checkpoints": [], "saved": save, "script_checkpoint": save, "bad_losses": [loss]}


@pytest.mark.parametrize(("exists", "mentions"), [(True, 2), (False, 0)])
def test_the_verdict_names_a_save_only_if_it_exists(make_run, tmp_path, capsys, exists, mentions):
    save = tmp_path / "checkpoint-50"
    if exists:
        save.mkdir()
    folder = make_run("gpt2-0000aa")
    folder.verdict_file.write_text(json.dumps(failed_with(save)))

    Viewer(Target(folder.job, "gpt2", folder, ""), owns_job=False, as_json=True)._end({}, None)
    output = capsys.readouterr()
    assert output.err.count(str(save)) == mentions
    assert (str(save) in output.out) == exists


@pytest.mark.parametrize("stalls", [True, False])
def test_a_save_on_failing_storage_is_not_taken_for_deleted(make_run, tmp_path, monkeypatch, stalls):
    answered = threading.Event()

    def fail(_path):
        if stalls:
            answered.wait()
        raise OSError(errno.EIO, "Input/output error")

    folder = make_run("gpt2-0000aa")
    status = failed_with(tmp_path / "checkpoint-50")
    with monkeypatch.context() as patch:
        patch.setattr(storage_thread, "STALL_S", 0.2)
        patch.setattr(Path, "lstat", fail)
        checked = without_deleted(status, folder)
    answered.set()
    assert checked == status
