"""Holds the objects that a script passes to Session, and derives its TrainState and data-parallel rank from them."""

from dataclasses import dataclass
from typing import Any

from zrun.core.errors import UsageError
from zrun.state.components.train_state import TrainState
from zrun.state.session.feeder import Feeder
from zrun.watch.objects.wrappers import as_object_list
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.mesh import DataParallel, UnknownLayoutError, from_mesh, infer


@dataclass(frozen=True, slots=True)
class Components:
    """The arguments of Session. `feeder` supplies the batches, and its `source` is the script's loader, if any."""

    model: Any
    optimizer: Any
    scheduler: Any
    scaler: Any
    extras: dict[str, Any]
    mesh: Any
    feeder: Feeder
    creator: str
    """The name of the module that has created the Session."""

    def train_state(self) -> TrainState:
        """Return all that a save must contain, apart from the random generators."""
        return TrainState(
            model=self.model,
            optimizers=self.optimizer,
            schedulers=self.scheduler,
            scalers=self.scaler,
            extras=self.extras,
            loader=self.feeder.source,
        )

    def find_replica(self, context: RankContext, rank: int, world_size: int) -> DataParallel:
        """Return the model replica that this rank belongs to, which selects its samples and seeds. Collective."""
        if self.mesh is not None:
            return from_mesh(self.mesh)

        has_data = self.feeder.source is not None
        # The replica matters only if zrun assigns the samples or the seeds. With `rng: stream`, the script seeds.
        matters = has_data or self.feeder.generators.is_derived

        try:
            if world_size > 1:
                return infer(as_object_list(self.model), compare_models=has_data)
        except UnknownLayoutError as error:
            # The ranks may well train independent models, as in an ensemble, so this is no more than a warning.
            if rank == 0 and matters:
                context.warn(
                    f"{error}. Each rank gets its own samples and seeds, which is wrong if ranks hold parts of "
                    f"one model; {error.hint}"
                )
        except UsageError:
            # The model is split among ranks, but it is unclear which of them must get the same samples.
            if matters:
                raise
        # Each rank counts as a replica of its own.
        return DataParallel(rank, world_size)
