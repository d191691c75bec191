"""Lets a script that picks its own port host its own rendezvous store.

TORCHELASTIC_USE_AGENT_STORE tells torch whether the launcher hosts the store. Neither value suits every script:

    True     Rank 0 only connects. If the script has picked its own port, it waits there in vain until its timeout.
    False    Rank 0 hosts the store. If the script uses the port of zrun's store, it finds that port taken.

So each time that torch creates a store, a hook sets the variable by whether one already listens at that address.
"""

from collections.abc import Callable
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.host.ports import is_free
from zrun.watch.process import script_children
from zrun.watch.rank.context import RankContext
from zrun.worker.startup import launcher_variables

_USE_AGENT_STORE: Final = "TORCHELASTIC_USE_AGENT_STORE"
_PARAMETERS: Final = ("hostname", "port", "rank")
"""The leading parameters of torch's `_create_c10d_store`."""


def install(patches: Patches, rank: RankContext) -> None:
    guard = Guard("the choice of the rendezvous store", rank.warn)

    def create_store(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        arguments = dict(zip(_PARAMETERS, args, strict=False)) | kwargs
        before = env.select((_USE_AGENT_STORE,))
        with guard:
            if arguments["rank"] == 0:  # the others are clients in any case
                env.put(_USE_AGENT_STORE, str(_is_hosted(arguments["hostname"], arguments["port"])))

        try:
            store = original(*args, **kwargs)
        finally:
            env.set_or_unset({_USE_AGENT_STORE: before.get(_USE_AGENT_STORE)})

        with guard:
            return _without_old_keys(rank, store, arguments["port"])
        return store  # reached only if the guard has caught an error

    def rendezvous(original: Callable[..., Any], url: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Give a worker of mp.spawn the address of zrun's store, unless the script has set one.

        The script may count on a MASTER_ADDR from the user's shell. zrun has replaced that in the rank, and removed it
        from the worker.
        """
        zruns_store = launcher_variables.store
        if str(url).startswith("env://") and zruns_store.port:
            defaults = {"MASTER_ADDR": zruns_store.address, "MASTER_PORT": str(zruns_store.port)}
            env.set_or_unset({name: value for name, value in defaults.items() if not env.get(name)})
        return original(url, *args, **kwargs)

    patches.around("_create_c10d_store", create_store)
    patches.around("_rendezvous_helper", rendezvous)


def _is_hosted(hostname: str, port: int) -> bool:
    """Whether a store already listens at this address."""
    zruns_store = launcher_variables.store
    if (hostname, port) == (zruns_store.address, zruns_store.port):
        return True
    # A busy port is taken for a store only if one is expected there: zrun's under another host name, or a launcher's.
    may_be_hosted = port == zruns_store.port or env.get(_USE_AGENT_STORE) == "True"
    return may_be_hosted and not is_free(port)


def _without_old_keys(rank: RankContext, store: Any, port: int) -> Any:
    """Return the store, with a prefix for its keys if earlier workers of the script have used it.

    Say that a script calls `mp.spawn` twice. Under plain `python`, each set of workers hosts a new store. Here both
    sets use zrun's, so the second would read the addresses that the first has left in it.
    """
    zruns_store = launcher_variables.store
    # This process is such a worker, or the script itself while it has workers.
    among_workers = rank.is_spawned_worker or script_children.living_workers()
    is_private_store = port == zruns_store.port and zruns_store.is_private  # zrun's own, in a job of one rank
    had_earlier_workers = zruns_store.generation > 0
    if not (among_workers and is_private_store and had_earlier_workers):
        return store
    from torch._C._distributed_c10d import PrefixStore

    return PrefixStore(f"zrun/workers-{zruns_store.generation}", store)
