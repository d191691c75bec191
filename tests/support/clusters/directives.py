"""Reads the #SBATCH lines of a batch script."""

import shlex


def directives(text: str) -> dict[str, str]:
    lines = [shlex.split(line, comments=False) for line in text.splitlines() if line.startswith("#SBATCH ")]
    return {name: value for line in lines for name, _, value in [line[1].partition("=")]}
