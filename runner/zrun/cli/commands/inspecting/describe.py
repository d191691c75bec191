"""`zrun describe`: shows a job's full status and resolved configuration."""

import re
from typing import Any

import msgspec

from zrun.cli.commands.inspecting.incidents import summary
from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.cli.output.edits import describe_edits
from zrun.cli.output.versions import describe_versions
from zrun.client.disk_use import without_deleted
from zrun.client.lookup import Target, read_json
from zrun.core.release import without_stamp
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.schema import CheckpointStatus
from zrun.wire.versions import read_changes


@job_command
def describe(target: Target, as_json: bool) -> int:
    """Show the status, incidents, checkpoints and configuration of JOB."""
    status_json = without_deleted(target.status_json(), target.folder)
    status = decode_status(status_json)
    spec = read_json(target.folder.spec_json) if target.folder else {}
    folder = str(target.folder.root) if target.folder else None
    comparison = _compare_with_plan(target, status["measured"])
    attributes = (without_stamp(read_json(target.folder.attributes_report_file)) if target.folder else None) or None
    versions = read_changes(target.folder) if target.folder else []

    if as_json:
        details: dict[str, Any] = {"dir": folder, "plan": comparison, "attributes": attributes}
        details["versions"] = msgspec.to_builtins(versions)
        console.put_json({**status_json, "spec": spec, **details})
        return 0

    console.put("\n".join(describe_status(status)))
    console.put(f"\nfolder: {folder}")
    if target.folder is not None:
        console.put("\n" + "\n".join(describe_versions(versions)))
        for line in describe_edits(target.folder):
            console.put(line)
    if status["incidents"]:
        console.put("\nincidents\n" + "\n".join(f"  {summary(incident)}" for incident in status["incidents"]))
    if status["checkpoints"]:
        console.put(
            "\ncheckpoints\n" + "\n".join(f"  {_checkpoint(checkpoint)}" for checkpoint in status["checkpoints"])
        )
    if attributes:
        for section in _describe_attributes(attributes):
            console.put(section)

    if comparison:
        from zrun.plan.launch_check import format_comparison

        rows = format_comparison(comparison)
        console.put(
            f"\nplanned and measured after {comparison['steps']} steps\n" + "\n".join(f"  {row}" for row in rows)
        )
    if limits := status["limits"]:
        console.put("\nwatchdog timeouts\n" + "\n".join(f"  {key}: {value}" for key, value in limits.items()))
    if target.folder is not None and target.folder.job_yaml.is_file():
        text = target.folder.job_yaml.read_text("utf-8", errors="replace").rstrip()
        console.put("\nresolved job.yaml\n" + "\n".join(f"  {row}" for row in text.splitlines()))
    return 0


def _compare_with_plan(target: Target, measured: dict[str, Any] | None) -> dict[str, Any] | None:
    """Compare the plan with measurements; None until the first steps have been measured."""
    if not measured:
        return None
    from zrun.plan.launch_check import compare_with_plan

    return compare_with_plan(read_json(target.folder.plan) if target.folder else None, measured)


def _describe_attributes(record: dict[str, Any]) -> list[str]:
    """Return the sections about rank 0's attributes. Those of similar layers or list items share a line."""
    sections = []
    for title, reasons in (
        (f"attributes that attempt {record['attempt']} restored", dict.fromkeys(record["restored"], "")),
        (f"attributes that attempt {record['attempt']} did not restore", record["not_restored"]),
        ("attributes in which zrun may miss a change", record["unseen"]),
    ):
        groups: dict[tuple[str, str], list[str]] = {}
        for path, reason in reasons.items():
            pattern = re.sub(r"(?<=[.\[])\d+(?=[.\]])", "*", path)  # layers.3.scale becomes layers.*.scale
            groups.setdefault((pattern, reason), []).append(path)

        lines = []
        for (pattern, reason), paths in groups.items():
            name = paths[0] if len(paths) == 1 else f"{pattern} ({len(paths)})"
            lines.append(f"  {name}: {reason}" if reason else f"  {name}")
        if lines:
            sections.append("\n".join([f"\n{title}", *lines]))
    return sections


def _checkpoint(checkpoint: CheckpointStatus) -> str:
    return (
        f"step {checkpoint['step']}  {checkpoint['tier']}  {checkpoint['state']}  {console.size(checkpoint['bytes'])}"
    )
