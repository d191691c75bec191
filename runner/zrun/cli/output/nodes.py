"""`zrun ls --nodes`: lists a coordinator's nodes and why any of them cannot run jobs."""

from typing import Any
from urllib.parse import quote

from zrun.cli.output import console
from zrun.client.lookup import token_from_env
from zrun.core.errors import UsageError


def show(address: str, clear: str | None, as_json: bool) -> int:
    """Print the nodes, after clearing the fault history of node `clear` if given."""
    from zrun.client.http import Client

    if not address:
        raise UsageError("--nodes requires a coordinator", "pass --coordinator URL or set ZRUN_COORDINATOR")
    with Client(address, token_from_env()) as client:
        if clear:
            client.call("POST", f"/api/nodes/{quote(clear, safe='')}/clear")
        found: list[dict[str, Any]] = client.call("GET", "/api/nodes")["nodes"]
    if as_json:
        console.put_json(found)
    elif not found:
        console.say("zrun: no nodes; add one with `zrun token --join`")
    else:
        console.put(
            console.table(["node", "state", "gpus", "memory", "jobs", "reason"], [_cells(node) for node in found])
        )
    return 0


def _cells(node: dict[str, Any]) -> list[str]:
    reason = str(node["reason"])
    if node["quarantine_left_s"]:
        reason += f", {node['quarantine_left_s'] / 60:.0f} min left; release it with --clear {node['node']}"
    memory = f"{node['memory_bytes'] / (1 << 30):.0f} GiB"
    return [node["node"], node["state"], str(node["gpus"]), memory, ", ".join(node["jobs"]) or "-", reason]
