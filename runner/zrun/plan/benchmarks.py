"""Benchmarks collectives to measure link bandwidth and latency, and caches the results.

Results are cached per host, or per coordinator if its nodes were measured.

`zrun plan` estimates communication times from them. A second benchmark, `measure_wraps`, times the user's model with
different FSDP wrap policies, and is not cached.
"""

import socket
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

from zrun.core.host import atomic_files
from zrun.core.lenient_json import read_json
from zrun.core.strings.formatting import current_timestamp
from zrun.plan import subprocesses
from zrun.plan.communication import ROUNDS

BENCHMARK_ARGS: Final = ("-m", "zrun.worker.link_benchmark")
"""The Python arguments of each benchmark rank."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """The result of a link benchmark.

    `host` is a machine or a coordinator's address, `ranks` the number of ranks per node, and `rows` the raw timings.
    `intra` is one rank's intra-node bandwidth and `inter` one node's inter-node bandwidth, in bytes per second; 0 means
    not measured.
    """

    host: str
    measured_at: str
    backend: str
    ranks: int
    intra: float
    latency_intra_s: float
    rows: list[dict[str, Any]]
    """For example `{"link": "intra", "op": "all_reduce", "bytes": 1024, "seconds": 0.0002}`."""
    nodes: int = 1
    inter: float = 0.0
    latency_inter_s: float = 0.0

    @property
    def origin(self) -> str:
        where = f"{self.nodes} nodes with {self.ranks}" if self.nodes > 1 else str(self.ranks)
        return f"measured on {self.host} at {self.measured_at} between {where} {self.backend} ranks"


def fit_link(rows: list[dict[str, Any]], ranks: int) -> tuple[float, float]:
    """Return a link's bytes per second and its seconds per hop, as medians over the kinds of collective.

    The smallest message shows the latency. The extra time that the largest one takes shows the bandwidth.
    """
    rates = []
    hop_times_s = []
    for op in {str(row["op"]) for row in rows}:
        rows_by_size = sorted((row for row in rows if row["op"] == op), key=lambda row: int(row["bytes"]))
        small = rows_by_size[0]
        large = rows_by_size[-1]
        # In each round of a ring, a rank sends (ranks - 1) / ranks of the message. An all-reduce has two rounds.
        extra_bytes = ROUNDS[op] * (ranks - 1) / ranks * (large["bytes"] - small["bytes"])
        # On a busy machine the small size can take as long as the large one, so the difference needs a floor.
        rates.append(extra_bytes / max(large["seconds"] - small["seconds"], large["seconds"] * 0.01))
        hop_times_s.append(small["seconds"] / (ROUNDS[op] * (ranks - 1)))
    return median(rates), median(hop_times_s)


def parse_measurement(output: Mapping[str, Any], host: str) -> Measurement:
    """Convert a benchmark's output. A node's ranks send concurrently, so its inter-node bandwidth is their sum.

    `output["local"]` is the number of ranks per node. `intra` and `inter` are flat lists of seconds: all `sizes` of the
    first of the `ops`, then all of the second, and so on.
    """
    ranks_per_node = int(output["local"])
    nodes = int(output["nodes"])
    cases = [(op, size) for op in output["ops"] for size in output["sizes"]]

    def rows_of(link: str) -> list[dict[str, Any]]:
        times_s = output[link]  # empty if that link was not measured
        return [
            {"link": link, "op": op, "bytes": size, "seconds": seconds}
            for (op, size), seconds in zip(cases, times_s, strict=bool(times_s))
        ]

    intra_rows = rows_of("intra")
    inter_rows = rows_of("inter")
    intra, latency_intra_s = fit_link(intra_rows, ranks_per_node) if intra_rows else (0.0, 0.0)
    inter_per_rank, latency_inter_s = fit_link(inter_rows, nodes) if inter_rows else (0.0, 0.0)

    return Measurement(
        host=host,
        measured_at=current_timestamp(timespec="seconds"),
        backend=output["backend"],
        ranks=ranks_per_node,
        intra=intra,
        latency_intra_s=latency_intra_s,
        rows=intra_rows + inter_rows,
        nodes=nodes,
        inter=inter_per_rank * ranks_per_node,
        latency_inter_s=latency_inter_s,
    )


def measure_local_links(ranks: int, python: str, workdir: str, env: Mapping[str, str]) -> Measurement:
    """Benchmark collectives between `ranks` local processes, which takes about half a minute.

    `env` must let `python` import zrun.worker. Raises the errors of `subprocesses.run`.
    """
    hint = f"it needs torch in {python} and resources for {ranks} processes"
    output = subprocesses.run_ranks(
        python, ranks, BENCHMARK_ARGS, workdir, env, what="the collective benchmark", hint=hint
    )
    return parse_measurement(output, socket.gethostname())


def measure_wraps(
    model: str, loss: str, micro_batch: int, ranks: int, python: str, workdir: str, env: Mapping[str, str]
) -> dict[str, Any]:
    """Run a few training steps per wrap policy on local ranks. Raises the errors of `subprocesses.run`."""
    arguments = [str(subprocesses.HERE / "wrap_benchmark.py"), model, loss, str(micro_batch), str(ranks)]
    hint = (
        f"{model} and {loss} are imported in {workdir} with {python}; the loss must create its input on the default "
        "device"
    )
    return dict(
        subprocesses.run_ranks(python, ranks, arguments, workdir, env, what="the wrap policy benchmark", hint=hint)
    )


def save_measurement(path: Path, measurement: Measurement) -> None:
    """Cache a measurement, replacing any earlier one for the same host."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    atomic_files.write_json(path, {**read_json(path), measurement.host: asdict(measurement)})


def load_measurement(path: Path, host: str | None = None) -> Measurement | None:
    """Return the cached measurement for `host` (default: this machine), if any."""
    cached = read_json(path).get(host or socket.gethostname())
    try:
        return Measurement(**cached) if cached else None
    except TypeError:
        return None  # written by another version
