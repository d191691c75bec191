"""Samples and seeds follow the data-parallel rank."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

REPLICA_OF_RANK = {
    "unwrapped": [0, 1, 2, 3],
    "ddp": [0, 1, 2, 3],
    "hsdp": [0, 1, 2, 3],
    "tp": [0, 0, 0, 0],
    "fsdp-tp": [0, 0, 1, 1],
    "tp-named-dp": [0, 0, 1, 1],
    "given-mesh": [0, 0, 1, 1],
    "given-submesh": [0, 0, 1, 1],
    "given-group": [0, 1, 0, 1],
    "given-world": [0, 1, 2, 3],
    "pipeline": [0, 0, 0, 0],
    "pipeline-ddp": [0, 1, 0, 1],
}
REFUSED = [
    "tp-unknown-rest",
    "context-parallel",
    "given-tp-submesh",
    "given-unknown-names",
    "given-string",
]


def test_ranks_of_one_replica_share_samples_and_seeds_and_ambiguous_layouts_are_refused(tmp_path):
    folder = tmp_path / "ranks"
    command = [sys.executable, "-m", "tests.state.session.mesh_program", folder]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], check=False)
    assert done.returncode == 0, [path.read_text() for path in folder.glob("*.out")]
    seen = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(4)]
    numbers = [rank["ddp"]["random"] for rank in seen]
    assert len(set(numbers)) == 4
    for layout, replicas in REPLICA_OF_RANK.items():
        size = 8 // len(set(replicas))
        expected = [
            {"samples": list(range(at * size, (at + 1) * size)), "random": numbers[at], "weight": 1} for at in replicas
        ]
        assert [rank[layout] for rank in seen] == expected, layout
    for layout in REFUSED:
        assert all("mesh=" in rank[layout].get("hint", "") for rank in seen), layout
