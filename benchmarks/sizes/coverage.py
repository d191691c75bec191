"""Finds the commands, routes and Python calls that rows.py has forgotten."""

import asyncio
import inspect
import re
from unittest.mock import MagicMock

import click
from benchmarks.sizes.rows import NOT_TIMED, PROJECTS
from fastapi import FastAPI

from zrun.cli.commands.table import COMMANDS
from zrun.cli.dashboard.server import _catalog_router
from zrun.client import Job
from zrun.coordinator.api.dashboard import dashboard_data_router
from zrun.coordinator.api.job_queries import job_queries_router


def list_operations() -> set[str]:
    operations = {"submit", "Job.find"}
    operations |= {f"job.{name}" for name, _ in inspect.getmembers(Job, inspect.isfunction) if name[0] != "_"}
    for name, entry in COMMANDS.items():
        command = entry.load()
        if isinstance(command, click.Group):
            operations |= {f"zrun {name} {sub}" for sub in command.list_commands(click.Context(command))}
        else:
            operations.add(f"zrun {name}")

    # The routers use their arguments only to answer a request.
    app = FastAPI()
    app.include_router(job_queries_router(MagicMock()))
    app.include_router(dashboard_data_router(MagicMock(), MagicMock()))
    paths = [*app.openapi()["paths"], *(route.path for route in _catalog_router(MagicMock(), asyncio.Event()).routes)]
    return operations | {f"GET {path}" for path in paths}


def find_unlisted() -> list[str]:
    listed = [row for rows in (*(project.rows for project in PROJECTS), *NOT_TIMED.values()) for row in rows]
    return sorted(
        operation
        for operation in list_operations()
        if not any(re.search(rf"(^|\(){re.escape(operation)}($|[ ?(])", row) for row in listed)
    )
