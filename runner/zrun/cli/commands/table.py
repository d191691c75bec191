"""Lists every command's module and one-line help, so that commands can be imported lazily."""

from dataclasses import dataclass
from importlib import import_module
from typing import Final

import click

from zrun.core.garbage import long_lived_objects


@dataclass(frozen=True, slots=True)
class CommandEntry:
    """One command: `module` under zrun.cli.commands, `attribute` in it, the line shown by `zrun --help`."""

    module: str
    attribute: str
    help: str

    def load(self) -> click.Command:
        with long_lived_objects():
            command: click.Command = getattr(import_module(f"zrun.cli.commands.{self.module}"), self.attribute)
        return command


GROUPS: Final[dict[str, dict[str, CommandEntry]]] = {
    "Everyday subcommands": {
        "launch": CommandEntry("running.launch", "launch", "Run a job file, or resume its interrupted run."),
        "status": CommandEntry("inspecting.status", "status", "Show a job's state, ranks, attempts and incidents."),
        "logs": CommandEntry("inspecting.logs", "logs", "Show and filter the ranks' output."),
        "incidents": CommandEntry("inspecting.incidents", "incidents", "Show failures, their causes and their cost."),
        "dashboard": CommandEntry("inspecting.dashboard", "dashboard", "Show live and finished jobs in a browser."),
        "stop": CommandEntry("running.control", "stop", "Save a checkpoint and stop a job."),
        "ls": CommandEntry("inspecting.ls", "ls", "List jobs or nodes."),
    },
    "Job files": {
        "init": CommandEntry("job_files.jobfile", "init", "Create a job file, optionally from a command."),
        "check": CommandEntry("job_files.jobfile", "check", "Check a job file without running it."),
        "plan": CommandEntry("job_files.plan", "plan", "Estimate memory use and cost before running."),
        "render": CommandEntry("job_files.render", "render", "Generate a script or manifest for a scheduler."),
        "schema": CommandEntry("job_files.jobfile", "schema", "Print the job file's JSON schema, with defaults."),
    },
    "Test your setup": {
        "doctor": CommandEntry("admin.doctor", "doctor", "Check this machine or a cluster's nodes for problems."),
        "drill": CommandEntry("job_files.drill", "drill", "Inject faults and check that a job resumes exactly."),
    },
    "Look deeper": {
        "stacks": CommandEntry("inspecting.stacks", "stacks", "Show the current stack traces of all ranks."),
        "profile": CommandEntry("inspecting.profile", "profile", "Record a few steps, and show the top operators."),
        "top": CommandEntry("inspecting.top", "top", "Monitor a job in the terminal."),
        "metrics": CommandEntry("inspecting.metrics", "metrics", "Export the reported values as CSV or JSON Lines."),
        "events": CommandEntry("inspecting.events", "events", "Show a job's events and decisions in order."),
        "describe": CommandEntry("inspecting.describe", "describe", "Show a job's full status and configuration."),
        "batches": CommandEntry("inspecting.batches", "batches", "Show the samples in a batch, or replay it."),
        "debug": CommandEntry("inspecting.debug", "debug", "Attach to ranks that are at a breakpoint."),
        "bundle": CommandEntry("inspecting.bundle", "bundle", "Pack a job's evidence for a bug report."),
    },
    "Control jobs and their files": {
        "run": CommandEntry("running.run", "run", "Run your command; its help lists the options."),
        "wait": CommandEntry("running.wait", "wait", "Wait for a job to finish and return its exit code."),
        "save": CommandEntry("running.control", "save", "Save a checkpoint while training continues."),
        "restart": CommandEntry("running.control", "restart", "Restart the ranks of a live job."),
        "resume": CommandEntry("running.resume", "resume", "Resume a job that is no longer running."),
        "ckpt": CommandEntry("ckpt.main", "ckpt", "List, verify, pin, prune, export and import checkpoints."),
        "rm": CommandEntry("running.remove", "rm", "Delete finished runs."),
        "clean": CommandEntry("running.remove", "clean", "Delete all runs that finished long ago."),
    },
    "Administer": {
        "coordinator": CommandEntry("admin.serve", "coordinator", "Run a coordinator for many jobs."),
        "agent": CommandEntry("admin.serve", "agent", "Join this node to a coordinator."),
        "drain": CommandEntry("admin.drain", "drain", "Let a node finish its jobs and take no new one."),
        "token": CommandEntry("admin.token", "token", "Print an access token for a job or coordinator."),
        "completion": CommandEntry("admin.completion", "completion", "Print the completions for bash, zsh or fish."),
    },
}
"""The sections of `zrun --help`. What most users need comes first."""

COMMANDS: Final[dict[str, CommandEntry]] = {name: entry for group in GROUPS.values() for name, entry in group.items()}

ALIASES: Final = {"queue": "ls", "ps": "ls", "list": "ls", "cancel": "stop"}
