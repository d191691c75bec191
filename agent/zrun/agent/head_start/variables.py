"""Predicts torchrun's environment before there is an attempt, and tells whether the prediction was good enough."""

from collections.abc import Mapping
from typing import Any, Final

from zrun.core import env

TORCHRUN: Final = "torch.distributed.run"
_READ_LATER: Final = frozenset(
    {*env.FLIGHT_DUMP_FILES, "TORCH_NCCL_ASYNC_ERROR_HANDLING", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"}
)
"""Set per attempt, and read only when ranks start or connect. Any other variable might affect an import."""
_RANK_PATH: Final = "/rank-path"
"""How the entry ends that zrun appends to PYTHONPATH. It holds only zrun, which torchrun does not import."""


def predict_environment(spec: Mapping[str, Any], own: Mapping[str, str]) -> dict[str, str]:
    """Follows `launch.torchrun.environment`, for a stored spec and an agent that has the submitter's variables."""
    webhooks = {one["url_secret"] for one in spec["notify"]}
    given = {name: value for name, value in own.items() if name not in webhooks}
    if spec["torchrun"]:
        given = {name: value for name, value in given.items() if name not in env.TORCHRUN}
        variables = {name: value for name, value in env.without_own(given).items() if not name.startswith("PET_")}
    else:
        variables = env.without_launchers(given)[0]
    variables |= env.without_launchers(spec["env"], asked=True)[0]
    variables |= {name: own[name] for name in spec["secrets"] if name in own}
    if not spec["torchrun"]:
        variables["PYTHONUNBUFFERED"] = "1"
    if not spec["observe"]:
        variables.setdefault("PYTHONHASHSEED", str(spec["seed"] % 2**32))
    return variables


def changed_at_import(first: Mapping[str, str], final: Mapping[str, str]) -> list[str]:
    """Name the variables that differ, and that the interpreter or an import may already have read."""
    return sorted({name for name, _ in _read_at_import(first).items() ^ _read_at_import(final).items()})


def _read_at_import(given: Mapping[str, str]) -> dict[str, str]:
    variables = {name: value for name, value in env.without_own(given).items() if name not in _READ_LATER}
    path = variables.get("PYTHONPATH", "")
    return variables | {"PYTHONPATH": path.rpartition(":")[0] if path.endswith(_RANK_PATH) else path}
