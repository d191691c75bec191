"""The saved position of a framework's loader in its epoch, which EpochReader writes and reads."""

from typing import Any, TypedDict


class _Required(TypedDict):
    """The keys that every release has saved."""

    batches: int
    """How many batches of the epoch had been read."""
    own: dict[str, Any]
    """The states of the random generators that the loader holds, by their path."""
    start: dict[str, Any] | None
    """The generators' states at the start of the epoch. None between two epochs.

    The key "global" has those of Python, NumPy and torch, and "own" has the loader's, in the form above.
    """
    recent: list[dict[str, Any]]
    """The generators' states before each of the last few reads."""
    digest: int | None
    """The last batch's digest, if it is known."""


class SavedEpoch(_Required, total=False):
    """A save of an earlier release may lack these keys."""

    order: dict[str, Any] | None
    """The samplers' attributes. Its "layout" is a list that begins with the world size."""
    datasets: dict[str, Any]
    """The datasets' attributes, with such a "layout" too."""
    streams: list[dict[str, Any]]
    """The streams' states, from which a resume continues without reading all earlier batches."""
    workers: list[dict[str, Any]]
    """For each DataLoader of the training data, the state of its workers."""
    others: dict[str, Any]
    """The state of the persistent workers of other loaders, such as those for validation."""
    own_of_others: dict[str, Any]
    """Like `own`, for each of those other loaders."""


def relabel_samplers(saved: SavedEpoch, world_size: int) -> None:
    """Make the samplers' state count as saved at this world size.

    A resume ignores state from another world size. But if all ranks share one order of samples, it is still valid.
    """
    if order := saved.get("order"):
        order["layout"][0] = world_size


def relabel_streams(saved: SavedEpoch, world_size: int) -> None:
    """Make the datasets' attributes, and the generators nested in them, count as saved at this world size.

    The paths of those generators contain the world size. From 4 ranks to 2, `nested.4.NAME` becomes `nested.2.NAME`.
    """
    layout = saved["datasets"]["layout"]
    old_prefix = f"nested.{layout[0]}."
    layout[0] = world_size

    def relabelled(states: dict[str, Any]) -> dict[str, Any]:
        return {path.replace(old_prefix, f"nested.{world_size}.", 1): state for path, state in states.items()}

    start = saved["start"]
    if start is None:
        # The save lies between two epochs, so the resume uses the latest states.
        saved["own"] = relabelled(saved["own"])
    else:
        # The resume reads from the epoch's start up to its new position, which advances the generators as needed.
        start["own"] = relabelled(start["own"])
        saved["own"] = {}  # these states belong to the old position
