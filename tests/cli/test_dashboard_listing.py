"""`zrun dashboard --all` lists the same runs as `zrun ls`."""

import json
import os
import time

from tests.simulation.loggers import make_log

from zrun.cli.dashboard.catalog import RunCatalog
from zrun.cli.main import main
from zrun.client import registry


def test_runs_that_are_only_in_the_folder_are_listed_in_order(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for job, age_s in {"old-7f3a91": 3600, "own-7f3a92": 0, "new-7f3a93": -3600}.items():
        folder = tmp_path / "runs" / job
        folder.mkdir(parents=True)
        (folder / "spec.json").write_text(json.dumps({"name": job[:3]}))
        (folder / "verdict.json").write_text(json.dumps({"job": job, "state": "SUCCEEDED"}))
        os.utime(folder / "spec.json", (time.time() - age_s,) * 2)
    registry.register("own-7f3a92", "own", tmp_path / "runs/own-7f3a92")

    assert main(["ls", "--json"]) == 0
    listed = [row["job"] for row in json.loads(capsys.readouterr().out)]
    catalog = RunCatalog(None, make_log([]))
    assert [row["job"] for row in catalog.summaries(0, 10)["jobs"]] == listed
    assert listed == ["new-7f3a93", "own-7f3a92", "old-7f3a91"]
    assert catalog.find("old").folder.root == tmp_path / "runs/old-7f3a91"
