"""Traces in the format of torch's flight recorder."""

import json


def entry(sequence: int, *, retired: bool, group: str = "0", state: str = "scheduled") -> dict[str, object]:
    return {
        "collective_seq_id": sequence,
        "process_group": [group, "default_pg"],
        "profiling_name": "nccl:all_reduce",
        "retired": retired,
        "state": state,
        "input_sizes": [[5]],
        "is_p2p": False,
    }


def trace(*entries: dict[str, object]) -> str:
    return json.dumps({"entries": entries})
