"""`zrun drain`: closes a standing cluster's node to new jobs, or opens it again."""

from typing import Any
from urllib.parse import quote

import click

from zrun.cli.options import coordinator_option, json_option
from zrun.cli.output import console
from zrun.client.lookup import connect
from zrun.core import env
from zrun.core.errors import UsageError


@click.command()
@click.argument("node")
@click.option("--undo", is_flag=True, help="Let the node take jobs again.")
@coordinator_option
@json_option
def drain(node: str, undo: bool, coordinator: str | None, as_json: bool) -> int:
    """Let NODE finish its jobs and take no new one."""
    address = coordinator or env.get(env.COORDINATOR)
    if not address:
        raise UsageError("drain requires a coordinator", "pass --coordinator URL or set ZRUN_COORDINATOR")
    if not node.strip(".") or "/" in node:  # it would change the request's route
        raise UsageError(f"{node!r} is not a node's name", "`zrun ls --nodes` lists all nodes")
    with connect(address) as client:
        answer = client.call("POST", f"/api/nodes/{quote(node, safe='')}/drain", body={"undo": undo})

    if as_json:
        console.put_json(answer)
    else:
        console.say(f"zrun: {_describe(answer)}")
    return 0


def _describe(node: dict[str, Any]) -> str:
    name = node["node"]
    if node["drained"] and node["jobs"]:
        return f"{name} takes no new job; it still has {', '.join(node['jobs'])}"
    if node["drained"]:
        return f"{name} is drained: it has no job, and takes no new one"
    if node["reason"]:
        return f"{name} is not drained, but takes no job yet: {node['reason']}"
    return f"{name} takes jobs again"
