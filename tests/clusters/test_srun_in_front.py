"""`srun zrun COMMAND`, with one command on each node of a real Slurm."""

import json
import re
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


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_manuals_batch_script_is_requeued_at_the_time_limit_and_not_after_scancel(slurm, tmp_path):
    page = (Path(__file__).parents[2] / "docs/reference/slurm.md").read_text()
    script = page.partition("```sh\n")[2].partition("```")[0]
    (port,) = free_ports(1)
    place = f"--nnodes 2 --node-rank $SLURM_NODEID --master-addr $MASTER_ADDR --master-port {port}"
    gated = Path(__file__).with_name("gated.py")
    (tmp_path / "train.sh").write_text(f"torchrun {place} {gated}\necho $SLURM_NODEID >> evaluated\n")
    path = f"{Path(sys.executable).parent}:{slurm.env['PATH']}"
    export = f"--export=ALL,PATH={path},XDG_STATE_HOME={tmp_path},PYTHONUNBUFFERED=1"

    def output(number):
        log = tmp_path / f"slurm-{number}.out"
        return log.read_text() if log.exists() else ""

    def steps(number):
        return sorted(map(int, re.findall(r"^step (\d+)$", output(number), re.MULTILINE)))

    def facts(number):
        return slurm.command("scontrol", "-o", "show", "job", number).split()

    def train():
        """Submit the script. Return Slurm's number and the run directory once the job trains."""
        earlier = set(tmp_path.glob("runs/*/"))
        number = slurm.command("sbatch", "--parsable", f"--chdir={tmp_path}", export, text=script)
        slurm.until("steps", lambda: 3 in steps(number), WITHIN_S)
        (run,) = set(tmp_path.glob("runs/*/")) - earlier
        return number, run

    def final_state(number):
        slurm.until("the end", lambda: slurm.state(number) not in {"PENDING", "RUNNING", "COMPLETING"}, WITHIN_S)
        return slurm.state(number)

    number, run = train()
    slurm.command("scontrol", "update", f"JobId={number}", "TimeLimit=10")  # the signal is due now
    slurm.until("the requeue", lambda: "Restarts=1" in facts(number), WITHIN_S)
    slurm.command("scontrol", "update", f"JobId={number}", "TimeLimit=240")
    assert not (tmp_path / "evaluated").exists()
    (run / "hurry").touch()
    assert final_state(number) == "COMPLETED", output(number)
    assert "to rejoin" not in output(number)
    assert steps(number) == sorted(2 * list(range(1, 401))), "each rank takes each step once"
    assert sorted((tmp_path / "evaluated").read_text().split()) == ["0", "1"]

    number, run = train()
    slurm.command("scancel", number)
    assert final_state(number) == "CANCELLED"
    assert "Restarts=0" in facts(number)
    verdict = json.loads((run / "verdict.json").read_text())
    assert verdict["state"] == "STOPPED", output(number)
    assert verdict["checkpoints"][-1]["step"] == steps(number)[-1]
