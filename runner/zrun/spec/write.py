"""Writes a JobSpec as job.yaml, and generates the starter file for `zrun init`.

A JobSpec contains only the names of secrets and references to them, so their values cannot be written.
"""

import io
from collections.abc import Mapping
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.scalarstring import DoubleQuotedScalarString, LiteralScalarString, SingleQuotedScalarString

from zrun.core.strings.text import map_leaves
from zrun.spec.fields import JOB
from zrun.spec.job import JobSpec


def to_yaml(spec: JobSpec) -> str:
    """Serialize a job with all defaults. Loading it gives the same job, except for what only a command line sets."""
    return dump_yaml(JOB.show(spec))


def dump_yaml(value: Any) -> str:
    """Serialize plain data as YAML, with multi-line strings as block scalars."""
    yaml = YAML(pure=True)
    yaml.width = 1 << 20  # never fold a long line
    yaml.indent(mapping=2, sequence=4, offset=2)
    stream = io.StringIO()
    yaml.dump(map_leaves(value, str, _styled, keys=True), stream)
    return stream.getvalue()


def _styled(text: str) -> Any:
    """Use block scalars for multi-line text and escape unprintable characters (ruamel would fold U+0085)."""
    if text.endswith("\n") and all(line.isprintable() and line.strip() for line in text.split("\n")[:-1]):
        return LiteralScalarString(text)
    if not text.isprintable():
        return DoubleQuotedScalarString(text)
    if "$" in text or text.startswith("~"):
        return SingleQuotedScalarString(text)  # so that it is not expanded again
    return text


def starter_yaml(name: str, script: str | list[str], fields: Mapping[str, Any] | None = None) -> str:
    """Return the file for `zrun init`: the given fields, and common optional ones as comments."""
    values = {"name": name, "run": script, **(fields or {})}
    values["checkpoint"] = {"every": "auto", **values.get("checkpoint", {})}
    examples = {
        "nproc_per_node": "auto        # N | auto | gpu | cpu",
        "env": "{LR: 3e-4}",
        "max_duration": "7d",
    }
    comments = "".join(f"# {field}: {value}\n" for field, value in examples.items() if field not in values)
    return f"""\
# yaml-language-server: $schema=./job.schema.json
# `zrun check` checks this file; `zrun schema > job.schema.json` gives your editor every field with its default.
{dump_yaml(values)}{comments}"""
