"""Generates the job file reference: `python -m zrun.spec.docs > docs/reference/job-yaml.md`."""

import re
from typing import Any, Final

from zrun.core.field_effects import ALWAYS, EFFECTS, Script, name_kinds
from zrun.spec.field_types.block import REQUIRED, Block, Field
from zrun.spec.field_types.kinds import OMIT
from zrun.spec.fields import BUDGETS, JOB, NOTIFY, RULE, Match

_HEAD: Final = """\
# job.yaml

<!-- Generated from runner/zrun/spec/fields.py by `python -m zrun.spec.docs`. -->

These are the fields of a [job file](job-files.md). `--set restart.max_restarts=3` sets one on the command line.

The file is YAML 1.2 in UTF-8, of up to 1 MiB. zrun rejects duplicate or unknown fields, tabs,
explicit tags and merge keys.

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
| Block | The value of its field `enabled`, `last` or `policy` alone: `watchdog: off`, `keep: 5`, `restart: never` | |

## Variables

zrun expands `$NAME`, `${NAME}`, `${NAME:-default}` and a leading `~/` at the launch, and stores the result.
zrun looks for a variable's value first in the option `-e`, then in the field `env`, and then in your shell.
`--env-file` acts like one `-e` for each line of the file, and also supplies the values of secrets.

| Case | Result |
|---|---|
| A secret, a list, a label, a pattern, or text in single quotes | zrun does not expand it. |
| A double-quoted value in `env` | zrun expands it only if it refers to nothing but the job's own variables. |
| A variable is not set | In `run`, that is an error. In `env`, the reference stays as it is written. |
"""

_EFFECTS: Final = """\
The following fields have an effect only on some kinds of script. All other fields apply to every script.

If you change such a field from its default and it has no effect on your script, zrun warns once, after the first step.
A script without steps gets the warning at its end.
"""


def render_docs() -> str:
    """Return the reference page as Markdown."""
    parts = [_HEAD, "## Fields\n", _table(JOB)]
    for field in JOB.fields:
        parts += _sections(field, field.name)
    parts += ["## `restart.rules[]`\n", _table(RULE), "`match` takes exactly one of:\n", _table(Match())]
    parts += ["## `notify[]`\n", _table(NOTIFY)]
    parts += ["## Fields that need a kind of script\n", _EFFECTS, _effects_table()]
    return "\n".join(parts).rstrip() + "\n"


def _sections(field: Field, path: str) -> list[str]:
    """Return the sections for a field that is a block, such as `restart`, and for the blocks inside it."""
    if not isinstance(field.kind, Block):
        return []

    parts = [f"## `{path}`\n"]
    if path == "plan":
        parts.append("These fields are the [options of `zrun plan`](cli.md#zrun-plan), and do not affect training.\n")
    elif field.kind is BUDGETS:
        parts.append(_budgets())
    else:
        parts.append(_table(field.kind))

    for inner in field.kind.fields:
        parts += _sections(inner, f"{path}.{inner.name}")
    return parts


def _table(block: Block) -> str:
    lines = ["| Field | Value | Default | Meaning |", "|---|---|---|---|"]
    for field in block.fields:
        if not isinstance(field.kind, Block) or field.required:  # the other blocks have their own sections
            # `(docs/reference/faults.md)` becomes the link `([details](faults.md))`.
            meaning = re.sub(r"\(docs/reference/(\S+)\)", r"([details](\1))", field.doc)
            cells = (f"`{field.name}`", _short_type_name(field.kind.expects), _default(block, field), meaning)
            # A bar within a cell, as in `auto | never`, would end the cell.
            lines.append("| " + " | ".join(cell.replace(" | ", ", ") for cell in cells) + " |")
    return "\n".join(lines) + "\n"


def _short_type_name(expects: str) -> str:
    """Shorten a type's description from error messages for the table: `a duration such as 90s` becomes `duration`."""
    name = re.sub(r"(duration|size) such as .*?(?=, or |$)", r"\1", expects)
    name = re.sub(r"^a number of \w+( or samples)?$", "number", name)
    return name.replace("true or false", "boolean").removeprefix("a ").removeprefix("an ")


def _budgets() -> str:
    """Describe the budgets once, because they differ only in their defaults."""
    defaults = ", ".join(f"`{field.name}: {_default(BUDGETS, field).strip('`')}`" for field in BUDGETS.fields)
    value = BUDGETS.fields[0].kind.expects
    return (
        f"The budget of a [fault class](faults.md#classes-and-budgets) is {value}. "
        "A budget refills when the job gets past its furthest step. "
        f"The defaults are {defaults}.\n"
    )


def _effects_table() -> str:
    """Return the table of the fields that work only with some kinds of script, with one row for each set of kinds."""
    by_kinds: dict[Script, list[str]] = {}
    for entry, effect in EFFECTS.items():
        if effect is not ALWAYS:
            # An entry begins with a field's name, which is put in backticks.
            by_kinds.setdefault(effect.on, []).append(re.sub(r"^\S+", r"`\g<0>`", entry))
    rows = [f"| {', '.join(entries)} | {name_kinds(kinds)} |" for kinds, entries in by_kinds.items()]
    return "\n".join(["| Fields | Have an effect only with |", "|---|---|", *rows]) + "\n"


def _default(block: Block, field: Field) -> str:
    value = block.default(field)
    if value is REQUIRED:
        return "required"
    shown = field.kind.show(value)
    return "" if shown is OMIT or shown is None else f"`{_inline_yaml(shown)}`"


def _inline_yaml(value: Any) -> str:
    """Format a value as YAML on one line."""
    match value:
        case bool():
            return str(value).lower()
        case dict():
            return "{" + ", ".join(f"{name}: {_inline_yaml(entry)}" for name, entry in value.items()) + "}"
        case list():
            return "[" + ", ".join(_inline_yaml(entry) for entry in value) + "]"
        case _:
            return str(value)


if __name__ == "__main__":
    print(render_docs(), end="")
