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
    "Run a job": {
        "run": CommandEntry("run", "run", "Run a torchrun command line, without a job file."),
        "launch": CommandEntry("launch", "launch", "Run a job, or resume its interrupted run."),
        "resume": CommandEntry("resume", "resume", "Resume a job that is no longer running."),
        "restart": CommandEntry("control", "restart", "Restart the workers of a live job."),
        "save": CommandEntry("control", "save", "Save a checkpoint while training continues."),
        "stop": CommandEntry("control", "stop", "Save a checkpoint and stop a job."),
        "wait": CommandEntry("wait", "wait", "Wait for a job to finish and return its exit code."),
        "rm": CommandEntry("remove", "rm", "Delete finished runs."),
        "clean": CommandEntry("remove", "clean", "Delete all runs that finished long ago."),
    },
    "Inspect a job": {
        "ls": CommandEntry("ls", "ls", "List jobs or nodes."),
        "status": CommandEntry("status", "status", "Show a job's state, ranks, attempts and incidents."),
        "top": CommandEntry("top", "top", "Monitor a job in the terminal."),
        "logs": CommandEntry("logs", "logs", "Show and filter the ranks' output."),
        "metrics": CommandEntry("metrics", "metrics", "Export the reported values as CSV or JSON Lines."),
        "incidents": CommandEntry("incidents", "incidents", "Show failures, their causes and their cost."),
        "stacks": CommandEntry("stacks", "stacks", "Show the current stack traces of all ranks."),
        "debug": CommandEntry("debug", "debug", "Attach to ranks that are at a breakpoint."),
        "events": CommandEntry("events", "events", "Show a job's events and decisions in order."),
        "describe": CommandEntry("describe", "describe", "Show a job's full status and configuration."),
        "ckpt": CommandEntry("ckpt.main", "ckpt", "List, verify, pin, prune, export and import checkpoints."),
        "batches": CommandEntry("batches", "batches", "Show the samples in a batch, or replay it."),
        "dashboard": CommandEntry("dashboard", "dashboard", "Show live and finished jobs in a browser."),
        "bundle": CommandEntry("bundle", "bundle", "Pack a job's evidence for a bug report."),
    },
    "Job files": {
        "init": CommandEntry("jobfile", "init", "Create a job file, optionally from a command."),
        "check": CommandEntry("jobfile", "check", "Check a job file without running it."),
        "plan": CommandEntry("plan", "plan", "Estimate memory use and cost before running."),
        "drill": CommandEntry("drill", "drill", "Inject faults and verify that a job recovers exactly."),
        "render": CommandEntry("render", "render", "Generate a script or manifest for a scheduler."),
        "schema": CommandEntry("jobfile", "schema", "Print the job file's JSON schema, with defaults."),
    },
    "Set up and administer": {
        "doctor": CommandEntry("doctor", "doctor", "Check this machine or a cluster's nodes for problems."),
        "coordinator": CommandEntry("serve", "coordinator", "Run a coordinator for many jobs."),
        "agent": CommandEntry("serve", "agent", "Join this node to a coordinator."),
        "token": CommandEntry("token", "token", "Print an access token for a job or coordinator."),
        "completion": CommandEntry("completion", "completion", "Print a completion script for bash, zsh or fish."),
    },
}

COMMANDS: Final[dict[str, CommandEntry]] = {name: entry for group in GROUPS.values() for name, entry in group.items()}

ALIASES: Final = {"queue": "ls", "ps": "ls", "list": "ls", "cancel": "stop"}
