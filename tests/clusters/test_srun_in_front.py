"""`srun zrun COMMAND`, with one command on each node of a real Slurm."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from tests.clusters.slurm import free_ports
from tests.e2e.conftest import SCRIPTS, ZRUN

WITHIN_S = 300


@pytest.mark.long
@pytest.mark.parametrize("command", ["bash train.sh", "python tool.py"])
def test_scancel_ends_the_command_on_every_node_and_resume_continues_its_launch(slurm, tmp_path, command):
    (port,) = free_ports(1)
    launch = f"torchrun --nnodes 2 --node-rank $SLURM_PROCID --master-port {port} {SCRIPTS / 'plain_ddp.py'} 9999 0.2"
    (tmp_path / "train.sh").write_text(f"{launch}\ntouch evaluated-$SLURM_PROCID\n")
    (tmp_path / "tool.py").write_text("import subprocess\nsubprocess.run(['bash', 'train.sh'], check=True)\n")
    path = f"{Path(sys.executable).parent}:{slurm.env['PATH']}"
    variables = slurm.env | {"XDG_STATE_HOME": str(tmp_path), "PYTHONUNBUFFERED": "1", "PATH": path}
    log = tmp_path / "srun.log"

    def start(*options):
        with log.open("w") as out:
            words = ["srun", "-N2", "-n2", *ZRUN, *options, *command.split()]
            return subprocess.Popen(words, cwd=tmp_path, env=variables, stdout=out, stderr=out)

    def verdict():
        (folder,) = {record.parent for record in tmp_path.glob("runs/*/launch-*.json")}
        return json.loads((folder / "verdict.json").read_text())

    srun = start()
    slurm.until("steps", lambda: "step 3 " in log.read_text() or srun.poll() is not None, WITHIN_S)
    assert srun.poll() is None, log.read_text()
    slurm.command("scancel", "--user=root")
    srun.wait(WITHIN_S)
    slurm.until("the stop", lambda: verdict()["state"] == "STOPPED", WITHIN_S)
    assert list(tmp_path.glob("evaluated-*")) == []

    (tmp_path / "steps").write_text("1")
    assert start("--resume").wait(WITHIN_S) == 0, log.read_text()
    assert (verdict()["state"], verdict()["attempt"]) == ("SUCCEEDED", 2)
    assert len(list(tmp_path.glob("evaluated-*"))) == 2
