"""The report of `zrun doctor --gpu`, which is meant to be posted in public.

Results quote errors, and an error may quote anything. So their text loses whatever could come from the machine: the
values of variables, credentials, paths, addresses, and the names of the user and the host.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from zrun.core.strings.redact import Redactor
from zrun.core.strings.scrubber import Scrubber
from zrun.doctor.result import CheckResult

FILE_NAME: Final = "zrun-gpu-report.txt"
_SHORTEST_VALUE: Final = 8
"""Shorter values of variables stay visible, because masking each `1` and `true` would garble the text."""
_URL: Final = re.compile(r"\b[a-z][a-z0-9+]*://[^\s'\"]+")
_PATH: Final = re.compile(r"(?<![\w/])(?:~[\w.-]*|\.{1,2})?/[^\s'\"(),;]+")
"""Matches a path that begins with `/`, `~/`, `~user/`, `./` or `../`."""
_SOURCE_FILE: Final = re.compile(r"/\w+\.(?:py|cc|cpp|cu|hpp)(?::\d+)?:?$")
"""Matches the end of a path such as `/train.py:12`."""
_PUBLIC_PATHS: Final = frozenset({"/dev/shm", "/proc"})  # noqa: S108 - only a name
_IP_ADDRESS: Final = re.compile(r"(?<![\w.])\d+(?:\.\d+){3}|(?<![\w:])[\da-fA-F]*(?::[\da-fA-F]*){2,7}(?!\w)")
"""Matches whatever looks like IPv4 or IPv6. `_hide_address` sorts out the false matches."""


class Anonymizer:
    """Removes what is private from a text.

    Args:
        variables: The environment of the checks.
        secrets: Values that are hidden even if they are short.
        names: Those of the user and the host.
        folders: Known folders. Without this, a space in one would be taken for the end of a path.

    """

    def __init__(
        self, variables: Mapping[str, str], secrets: Iterable[str], names: Iterable[str], folders: Iterable[str]
    ) -> None:
        values = [value for value in variables.values() if len(value) >= _SHORTEST_VALUE]
        paths = {value for value in (*values, *folders) if value.startswith("/")}
        # The Redactor masks exact values. Paths are left to `_hide_path`, which keeps the name of a source file.
        self._redactor = Redactor([*secrets, *(value for value in values if value not in paths)])
        self._spaced_paths = sorted((path for path in paths if " " in path), key=len, reverse=True)

        short_names = {name.partition(".")[0] for name in names} - {""}
        # Without names, the pattern is `(?!)`, which never matches.
        choices = "|".join(map(re.escape, sorted(short_names, key=len, reverse=True))) or "(?!)"
        # This matches a name as a whole word, with any domain after it: `gpu1` also hides `gpu1.example.org`.
        self._names = re.compile(rf"(?<![a-z0-9])(?:{choices})(?![a-z0-9])(?:\.[\w-]+)*", re.IGNORECASE)

    def clean(self, text: str) -> str:
        """Return the text without its private parts, including a secret that was cut off at the end of a long error."""
        # The Redactor masks the known values. The Scrubber, given none, masks what merely looks like a credential.
        text = Scrubber(()).scrub(self._redactor.redact_truncated(text))
        for path in self._spaced_paths:
            text = text.replace(path, "/folder")
        text = _URL.sub("[url]", text)
        text = _PATH.sub(_hide_path, text)
        text = _IP_ADDRESS.sub(_hide_address, text)
        return self._names.sub("[name]", text)


def _hide_path(match: re.Match[str]) -> str:
    """Return a path's placeholder. The name of a source file stays, because it says where an error was raised."""
    if match[0] in _PUBLIC_PATHS:
        return match[0]
    source = _SOURCE_FILE.search(match[0])
    return f"[path]{source[0] if source else ''}"


def _hide_address(match: re.Match[str]) -> str:
    try:
        ipaddress.ip_address(match[0])
    except ValueError:
        return match[0]  # a time, or the number of a PCI device
    return "[address]"


def format_report(
    version: str,
    facts: Mapping[str, Any],
    gpus: Sequence[str],
    settings: Sequence[str],
    results: Sequence[CheckResult],
    anonymizer: Anonymizer,
) -> str:
    """Summarize the machine and the results. Of the node's `facts`, only versions are used."""
    python = facts["python"]
    libraries = {"torch": python.get("torch"), "CUDA": python.get("cuda"), "NCCL": python.get("nccl")}
    drivers = sorted({gpu["driver"] for gpu in facts["gpus"].get("found", ())})
    models = ", ".join(f"{count} x {name}" for name, count in Counter(gpus).items())
    kernel = re.split(r"[^\d.]", facts["kernel"])[0]  # the suffix of a custom build may name its owner

    return "\n".join(
        [
            f"zrun {version}, Python {python.get('version')}, Linux {kernel}",
            ", ".join(f"{name} {number or 'unknown'}" for name, number in libraries.items()),
            f"{models or 'no GPU'}, driver {', '.join(drivers) or 'unknown'}",
            f"settings: {' '.join(anonymizer.clean(_hide_value(setting)) for setting in settings) or 'defaults'}",
            *(f"{check.weight.value:<8}{check.subject}: {anonymizer.clean(check.text)}" for check in results),
        ]
    )


def _hide_value(setting: str) -> str:
    """Turn `name=value` into `name=...`, except for zrun's tuning fields, whose values hold no private text."""
    name = setting.partition("=")[0]
    # `checkpoint.dir` is in such a section too, but holds a path.
    is_public = (
        name.partition(".")[0] in {"disable_hooks", "checkpoint", "standby", "watchdog"} and "dir" not in setting
    )
    return setting if is_public else f"{name}=..."
