"""The manual's table of tools. `python -m tests.programs.table` prints it, for docs/reference/tools.md."""

import re
import shlex

from tests.programs.tools import HERE, TOOLS

SOURCES = {"zrun": "zrun's state", "script": "Its own checkpoint", "start": "Its own checkpoint, unseen by zrun"}


def format_option(option):
    name, equals, value = option.partition("=")
    return f"{name}={shlex.quote(value)}" if equals else name


def format_row(tool):
    version = re.search(r"^[\w-]+==(.+)", (HERE / f"requirements/{tool.packages}.txt").read_text(), re.MULTILINE)[1]
    command = " ".join(["zrun", *map(format_option, tool.options), tool.shown])
    result = "Exact" if tool.exact_outputs else "Not exact"
    if any(fault.kind == "hang" for fault in tool.faults):
        result += ", also after a hang"
    if tool.counts_anew:
        result += "; it counts its steps from 0 again"
    return f"| {tool.title} {version} | `{command}` | {tool.ranks} | {SOURCES[tool.source]} | {result} |"


def format_table():
    head = ["| Tool | Command | Ranks | Resumes from | Result |", "|---|---|---|---|---|"]
    return "\n".join([*head, *map(format_row, TOOLS.values())])


if __name__ == "__main__":
    print(format_table())
