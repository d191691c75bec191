"""Rebuilds a job's journal entries from its run directory, for a standing cluster, whose journal lies elsewhere.

events.jsonl has each event without its bulky fields. spec.json and the incidents supply the spec and the ranks'
failures. A replay may still deviate, as for lack of a command's options, so the verdict has to correct it.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from zrun.coordinator.embedded import read_spec
from zrun.coordinator.journal.log import Entry
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.decisions.events import Event
from zrun.migrations.events import upgrade_event


def is_of_standing_cluster(folder: RunFolder) -> bool:
    """Whether the run can be read with `read_entries`, and has no journal of its own."""
    return reads.exists(folder.environment_file) and reads.exists(folder.events) and not reads.exists(folder.journal)


def read_entries(job: str, folder: RunFolder) -> Iterator[Entry]:
    """Yield the entries in order, without those that cannot be decoded. Raises OSError, or UsageError for the spec."""
    _, spec = read_spec(folder)
    incidents = [read_json(path) for path in sorted(reads.glob(folder.root, "incidents/*/incident.json"))]
    with folder.events.open("rb") as lines:
        for line in lines:
            # Decisions and remarks have no "event". The last line may be torn, and `FactsRestored` lacks its facts.
            with suppress(KeyError, TypeError, ValueError, msgspec.ValidationError):
                fields = json.loads(line)
                whole = fields | {"e": fields["event"]} | _omitted_fields(fields, spec, incidents)
                event = upgrade_event(msgspec.convert(whole, Event, str_keys=True), job)
                yield Entry(fields["n"], job, float(fields["at"]), fields["ts"], event)


def _omitted_fields(fields: dict[str, Any], spec: dict[str, Any], incidents: list[dict[str, Any]]) -> dict[str, Any]:
    match fields["event"]:
        case "Submitted":
            return {"spec": spec}
        case "Command":
            return {"options": {}}  # the line has only their names
        case "RankEnded":
            by_rank = {
                failure.get("rank"): failure
                for incident in incidents
                if incident.get("attempt") == fields["attempt"]
                for failure in incident.get("failures", ())
            }
            return {"failures": [by_rank[rank] for rank in fields["ranks"] if rank in by_rank]}
        case _:
            return {}
