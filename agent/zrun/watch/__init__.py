"""The first layer inside a rank: counts steps, records collectives and reports errors.

Every rank has this layer, and `--observe` loads no other. It leaves the script's data, weights and checkpoints alone.
It writes what it sees to the rank's heartbeat block and event file, from which the agent and the coordinator detect
crashes, hangs and slowness. Start with steps/training.py.

    steps/              the Training, which owns the step number, and the sources that tell it of the steps
    pytorch/            the hooks on torch's loaders, losses, modes and saves
    collectives/        records each collective
    device/             follows the accelerator from a thread
    errors/             finds a script's exceptions early, and reports where they came from
    timing/             measures the waits for data and for other ranks
    rank/               the rank's context, its signals, and its connections to the other ranks
    objects/            reads tensors and models, whatever wraps or shards them
    process/            imports, child processes and named resources
    native/             the optional C++ library for faster checksums
    hub_uploads.py      keeps zrun's files out of the folders that huggingface_hub uploads
    hook_installer.py   installs the features of the hook table, for all layers that are on

The later layers are zrun.restart, zrun.state and zrun.capture. This one imports none of them. They add their savers
and listeners to the Training, and their parts in the script's start and end to script_hooks.py.

Three terms recur. A *poller* is a periodic check, which the watcher thread and the end of a step call
(rank/context.py). A *guard* turns an error in zrun's own code into a warning (core/guard.py). A function that
returns an `Observation` is a generator around a hooked call: that call happens at its `yield` (observers.py).
"""

TYPE_CHECKING = False  # a rank gets here while the user's files can still shadow standard modules
if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext


def install(rank: "RankContext") -> None:
    """Start watching the rank. Call before the script is loaded."""
    from zrun.watch import monitoring

    monitoring.start(rank)
