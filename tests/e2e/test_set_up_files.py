"""The ranks of several nodes end with the folders that were published for their last attempt."""

from pathlib import Path

import pytest
from tests.support.e2e import takeover
from tests.support.servers import free_ports

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]
folder = takeover.folder
SCRIPT = Path(__file__).parents[1] / "transparency/scripts/set_up.py"


@pytest.mark.parametrize(("kind", "outputs"), [("folder", ["0123"]), ("node-folder", ["01", "23"])])
def test_one_free_restart_serves_the_readers_on_all_nodes(folder, kind, outputs):
    folder.write("train.py", SCRIPT.read_text())
    folder.env |= {"FAULTS": "kill", "SIDE_ROOT": str(folder.folder)}
    launcher = f"torchrun --nnodes 2 --nproc-per-node 2 --master-addr 127.0.0.1 --master-port {free_ports(1)[0]}"
    commands = [folder.type(*launcher.split(), "--node-rank", node, "train.py", kind) for node in "01"]
    assert [command.wait(400) for command in commands] == [0, 0]

    saved = [sorted(file.stem[-1] for file in output.iterdir()) for output in sorted(folder.folder.glob("out-*"))]
    assert list(map("".join, saved)) == outputs
    faults = [incident["class"] for incident in folder.verdict["incidents"] if not incident["suspicion"]]
    assert faults[:2] == ["crash", "refusal"]
    assert faults[2:] in ([], ["refusal"] * (len(outputs) - 1))  # the second node's file changes later
