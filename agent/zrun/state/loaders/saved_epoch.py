"""The saved position of a framework's loader in its epoch, which EpochReader writes and reads."""

from typing import Any, TypedDict


class _Required(TypedDict):
    batches: int
    """How many batches of the epoch had been read."""
    own: dict[str, Any]
    """The states of the random generators that the loader holds, by their path."""
    start: dict[str, Any] | None
    """The "global" and the "own" generators at the start of the epoch. None between two epochs."""
    recent: list[dict[str, Any]]
    """The same before each of the last reads."""
    digest: int | None
    """The last batch's digest, if it is known."""


class SavedEpoch(_Required, total=False):
    """A save of an earlier release may lack these keys."""

    order: dict[str, Any] | None
    """The samplers' attributes. Its "layout" is a list that begins with the world size."""
    datasets: dict[str, Any]
    """The datasets' attributes, with such a "layout" too."""
    first_batches: dict[str, Any] | None
    streams: list[dict[str, Any]]
    workers: list[dict[str, Any]]
    others: dict[str, Any]
    """The persistent workers of the training's other loaders."""
    own_of_others: dict[str, Any]


def relabel_samplers(saved: SavedEpoch, world_size: int) -> None:
    """Make the samplers' state count as saved at this world size. At any other, a resume ignores it."""
    if order := saved.get("order"):
        order["layout"][0] = world_size


def relabel_streams(saved: SavedEpoch, world_size: int) -> None:
    """Do the same for the datasets' attributes, and for the generators nested in them, whose paths have that size."""
    layout = saved["datasets"]["layout"]
    old_prefix = f"nested.{layout[0]}."
    layout[0] = world_size

    def relabelled(states: dict[str, Any]) -> dict[str, Any]:
        return {path.replace(old_prefix, f"nested.{world_size}.", 1): state for path, state in states.items()}

    start = saved["start"]
    if start is None:
        saved["own"] = relabelled(saved["own"])
    else:
        start["own"] = relabelled(start["own"])
        saved["own"] = {}  # these belong to the old position, and the reads up to the new one set them
