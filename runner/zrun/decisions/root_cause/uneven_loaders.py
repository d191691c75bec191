"""Says whether the ranks' loaders differ in length, which is a common reason for them to take different paths."""

from collections.abc import Mapping, Sequence

from zrun.core.diagnosis.failure import Failure
from zrun.core.diagnosis.measurements import LoaderPass
from zrun.core.strings.formatting import format_ranks


def describe_uneven_loaders(failures: Sequence[Failure]) -> str:
    """Compare the passes that the ranks began in the same step. Describe the first that differ, or return ""."""
    passes_by_step: dict[int, dict[int, LoaderPass]] = {}
    for failure in failures:
        for loader_pass in failure.measurements.get("loader_passes", ()):
            passes_by_step.setdefault(loader_pass["step"], {})[failure.rank] = loader_pass

    for step in sorted(passes_by_step):
        ranks_by_length: dict[str, list[int]] = {}
        for rank, length in sorted(_lengths(passes_by_step[step]).items()):
            ranks_by_length.setdefault(length, []).append(rank)
        if len(ranks_by_length) > 1:
            groups = (f"{length} batches on {format_ranks(ranks)}" for length, ranks in ranks_by_length.items())
            return f"the loaders differ in length: {'; '.join(groups)}"
    return ""


def _lengths(passes: Mapping[int, LoaderPass]) -> dict[int, str]:
    """Return the lengths that the loaders state if those differ, and otherwise what the ranks' reads prove."""
    stated = {rank: str(loader_pass["length"]) for rank, loader_pass in passes.items() if loader_pass["length"]}
    if len(set(stated.values())) > 1:
        return stated

    counted = {rank: loader_pass["batches"] for rank, loader_pass in passes.items() if loader_pass["has_ended"]}
    if not counted:
        return {}
    shortest = min(counted.values())
    longer = {
        rank: f"at least {loader_pass['batches']}"
        for rank, loader_pass in passes.items()
        if loader_pass["batches"] > shortest
    }
    return longer | {rank: str(batches) for rank, batches in counted.items()}
