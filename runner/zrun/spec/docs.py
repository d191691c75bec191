"""Generates the job file reference: `python -m zrun.spec.docs > docs/job-yaml.md`."""

from typing import Any, Final

from zrun.spec.block import REQUIRED, Block, Field
from zrun.spec.fields import JOB, NOTIFY, RULE, Match
from zrun.spec.kinds import OMIT
from zrun.spec.names import FOREIGN

_HEAD: Final = """\
# job.yaml

*Generated from `runner/zrun/spec/fields.py` by `python -m zrun.spec.docs`. Do not edit this page by hand.*

Only `name` and `run` are required:

```yaml
name: gpt2
run: train.py --lr 1e-4
```

`run` also takes a python, torchrun, deepspeed or accelerate command, a console script or a shell script.

| Kind of value | Accepted spellings | Rejected as ambiguous |
|---|---|---|
| Field name, choice | Any case, with `-`, `_` or neither; `checkpoint.every` for a nested field | |
| Whole number | `1000`, `"1000"`, `1_000`, `1,000`, `1e3`, `1k` | `1.000` |
| Boolean | `true`, `yes`, `on`, `1`; `false`, `no`, `off`, `0` | |
| Duration | `90s`, `90 min`, `1h 30m`, `1.5 hours`, Slurm's `D-HH:MM:SS` | `90`, `1:30`, `1M` |
| Size | Binary: `8GiB`, `8Gi`, `8G`; decimal: `8GB`, `8 gb` | `8`, `1,5GB` |
| Steps | `500`, `500 steps`, `1k iterations` | `1M` where a duration is also allowed |
| Range | `2:4`, `2..4`, `2-4` | |
| List | `[a, b]`, `a, b`, or a single item | |
| `env`, `labels` | A block, or a list of `NAME=VALUE` | |
| Block | Its `enabled`, `last` or `policy` alone: `watchdog: off`, `keep: 5`, `restart: never` | |

* `$NAME`, `${NAME}`, `${NAME:-default}` and a leading `~/` are expanded at launch, from `-e`, then `env`, then your
  shell. Expanded values are stored with the run, so `secrets` are never expanded. Neither are lists, labels, patterns
  and text in single quotes. An unset variable is an error in `run`, and stays as written in `env`.
  A double-quoted value in `env` is expanded only if it refers to nothing but the job's own variables.
* The file is YAML 1.2 in UTF-8 or UTF-16. Duplicate or unknown fields, tabs, explicit tags and merge keys are rejected.
  `zrun schema` describes the canonical spellings, which `zrun launch --dry-run` prints.
* **Size limits:** 1 MiB for the file and for all expansions together, 20,000 values after anchors are expanded,
  32 levels of nesting, and 128 KiB for one argument or variable.
* All errors are reported together, each with its file, line, column, the expected value and a suggestion.
* `zrun launch job.yaml --set restart.max_restarts=3` overrides one field. The value is YAML; a list or block is
  replaced as a whole. `-e NAME` copies a variable from your shell, `-e NAME=VALUE` sets one, and arguments after `--`
  are appended to `run`. `--env-file .env` acts like `-e` for each of its lines, and also supplies `secrets`.
"""


def render_docs() -> str:
    """Return the reference page as Markdown."""
    parts = [_HEAD, "## Fields\n", _table(JOB)]
    for one in JOB.fields:
        parts += _sections(one, one.name)
    parts += ["## `restart.rules[]`\n", _table(RULE), "`match` takes exactly one of:\n", _table(Match())]
    parts += ["## `notify[]`\n", _table(NOTIFY), _foreign()]
    return "\n".join(parts).rstrip() + "\n"


def _sections(one: Field, path: str) -> list[str]:
    if not isinstance(one.kind, Block):
        return []
    parts = [f"## `{path}`\n", f"{one.doc[0].upper()}{one.doc[1:]}.\n", _table(one.kind)]
    for inner in one.kind.fields:
        parts += _sections(inner, f"{path}.{inner.name}")
    return parts


def _table(block: Block) -> str:
    lines = ["| field | value | default | meaning |", "|---|---|---|---|"]
    for one in block.fields:
        cells = (f"`{one.name}`", one.kind.expects, _default(block, one), one.doc)
        lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(lines) + "\n"


def _default(block: Block, one: Field) -> str:
    if isinstance(one.kind, Block):
        return "required" if one.required else "see below"
    value = block.default(one)
    if value is REQUIRED:
        return "required"
    shown = one.kind.show(value)
    return "" if shown is OMIT or shown is None else f"`{_flow(shown)}`"


def _flow(value: Any) -> str:
    match value:
        case bool():
            return str(value).lower()
        case dict():
            return "{" + ", ".join(f"{name}: {_flow(one)}" for name, one in value.items()) + "}"
        case list():
            return "[" + ", ".join(_flow(one) for one in value) + "]"
        case _:
            return str(value)


def _foreign() -> str:
    lines = ["## Names from other tools\n", "| tool | equivalent zrun fields |", "|---|---|"]
    by_tool: dict[str, list[str]] = {}
    for name, (tool, here) in FOREIGN.items():
        if tool != "other" and here != "-":
            by_tool.setdefault(tool, []).append(f"`{name}` is `{here}`")
    lines += [f"| {tool} | {', '.join(sorted(names))} |" for tool, names in by_tool.items()]
    return "\n".join(lines)


if __name__ == "__main__":
    print(render_docs(), end="")
