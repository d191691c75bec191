"""Collects the files of a bug report from a run directory. Only the kinds of file that are listed here are included."""

import json
import os
import platform
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.client import credential_store, unpacked_bundle
from zrun.client.lookup import Target, read_json, read_token
from zrun.client.stored import StoredSpec
from zrun.core import env
from zrun.core.commit import describe_version
from zrun.core.errors import ZrunError
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.strings.redact import MASK
from zrun.core.strings.scrubber import Scrubber
from zrun.decisions.views.decoding import decode, decode_status
from zrun.decisions.views.schema import IncidentSummary
from zrun.formats.logs import files as log_files
from zrun.wire import versions

_LARGEST_FILE: Final = 1 << 20
_NEWEST: Final = 5
"""How many of the latest attempts and incidents are included, besides the first of each."""
_FIRST_RANKS: Final = 8
"""The logs of this many ranks and this many nodes are included. Further ones are only if an incident names them."""
_SHOWN_VARIABLES: Final = ("NCCL_", "TORCH", "PYTORCH_", "CUDA_", "GLOO_", "OMP_", "PYTHON")
_DRIVER: Final = Path("/proc/driver/nvidia/version")


def collect(target: Target, folder: RunFolder, lines: int) -> dict[str, str]:
    """Return the bundle's files by name, without credentials. Logs are cut to their last `lines`."""
    try:
        status = target.status_json()
    except ZrunError:
        status = target.verdict_json()

    spec = read_json(folder.spec_json)
    stored = decode(StoredSpec, spec)
    job_variables = stored["env"]
    secret_names = [*stored["secrets"], *(notifier["url_secret"] for notifier in stored["notify"]), env.TOKEN]
    scrubber = Scrubber([read_token(folder), *env.select(secret_names).values()])
    scrubber.learn_values(credential_store.read(folder.job).values())
    # The scrubber also learns the secrets in every environment that the job may have seen.
    setup_envs = (read_json(path).get("variables") or {} for path in folder.root.glob("node-*/setup-environment.json"))
    for variables in (env.snapshot(), job_variables, read_json(folder.root / "env.json"), *setup_envs):
        scrubber.learn_variables(variables)

    masked_variables = {
        name: value if name.startswith(_SHOWN_VARIABLES) else MASK for name, value in job_variables.items()
    }
    documents = {"verdict.json": status, "spec.json": spec | {"env": masked_variables}}
    texts = {name: json.dumps(value, indent=2) + "\n" for name, value in documents.items()}
    for path, limit in _select(folder, decode_status(status)["incidents"], lines):
        # A link could lead out of the run directory.
        if path.is_file() and path.resolve() == folder.root.resolve() / path.relative_to(folder.root):
            texts[str(path.relative_to(folder.root))] = _tail(path, limit)

    # A secret that is recognized in one file is removed from all.
    for text in texts.values():
        scrubber.learn_text(text)
    files = {name: scrubber.scrub(text) for name, text in texts.items()}
    files[versions.IN_BUNDLE] = _format_versions(folder, scrubber)
    files[unpacked_bundle.MANIFEST] = json.dumps(stamp({"left_out": _list_omissions(lines)}), indent=2) + "\n"
    return files


def _list_omissions(lines: int) -> list[str]:
    return [
        "checkpoints, metrics, batch records and the journal",
        f"all but the last {lines} lines of each log, and the last {_LARGEST_FILE >> 20} MiB of any file",
        f"the logs of ranks and nodes beyond the first {_FIRST_RANKS}, unless an incident names them",
        f"the files of attempts and incidents between the first and the last {_NEWEST}",
    ]


def _format_versions(folder: RunFolder, scrubber: Scrubber) -> str:
    """Scrub only the paths, because the version of a package such as `tiktoken` would pass for a credential."""
    records = msgspec.to_builtins(versions.read_changes(folder))
    for record in records:
        record["executable"] = scrubber.scrub(record["executable"])
        if record["git"]:
            record["git"]["root"] = scrubber.scrub(record["git"]["root"])
    return json.dumps({"attempts": records, "bundled_by": _describe_this_machine()}, indent=2) + "\n"


def _select(folder: RunFolder, incidents: list[IncidentSummary], lines: int) -> Iterator[tuple[Path, int | None]]:
    """Yield each file to include, with the number of its last lines to keep, or None for no such limit."""
    ranks = {*range(_FIRST_RANKS), *(incident["rank"] for incident in incidents if incident["rank"] is not None)}
    nodes = {*sorted(filter(Path.is_dir, folder.root.glob("node-*")))[:_FIRST_RANKS]}
    nodes |= {folder.node(incident["node"]) for incident in incidents if incident["node"]}
    attempts = _first_and_newest(sorted(log_files.attempts(folder)))

    yield folder.events, None
    for incident_folder in _first_and_newest(sorted(folder.root.glob("incidents/*"))):
        yield from ((path, None) for path in sorted(incident_folder.rglob("*")) if path.suffix in (".json", ".txt"))
    logs = [*folder.root.glob("*.log"), *(log for node in nodes for log in node.glob("*.log"))]
    logs += [node / f"attempt-{attempt}" / "torchrun.log" for node in nodes for attempt in attempts]
    logs += [folder.rank_log(attempt, rank) for attempt in attempts for rank in ranks]
    yield from ((log, lines) for log in sorted(logs))


def _first_and_newest(items: list[Any]) -> list[Any]:
    return [*items[:1], *items[1:][-_NEWEST:]]


def _tail(path: Path, lines: int | None) -> str:
    """Return the end of a file, in whole lines only: a cut could leave the end of a secret."""
    try:
        with path.open("rb") as file:
            start = file.seek(max(0, os.fstat(file.fileno()).st_size - _LARGEST_FILE))
            # A read that begins inside the file probably begins inside a line, so drop that one.
            whole_lines = file.read(_LARGEST_FILE).splitlines(keepends=True)[1 if start else 0 :]
    except OSError as error:
        return f"not readable: {error.strerror}\n"
    return b"".join(whole_lines[-lines:] if lines else whole_lines).decode("utf-8", "replace")


def _describe_this_machine() -> dict[str, Any]:
    """Describe where the bundle is made, which need not be where or when the job has run."""
    return {
        "zrun": describe_version(),
        "system": platform.platform(),
        "nvidia_driver": _DRIVER.read_text().splitlines()[0] if _DRIVER.exists() else None,
    }
