"""The four layers of zrun inside a rank. Each builds on those before it, and a job can do without the later ones."""

from collections.abc import Collection

from zrun.core.compat import StrEnum


class Layer(StrEnum):
    """The value is the layer's package below `zrun`, and its name in `disable_hooks`."""

    WATCH = "watch"
    RESTART = "restart"
    STATE = "state"
    CAPTURE = "capture"

    def is_disabled(self, disabled: Collection[str]) -> bool:
        """Whether `disable_hooks` names this layer, or one that it builds on."""
        layers = list(Layer)
        return any(layer.value in disabled for layer in layers[: layers.index(self) + 1])


def layers_in_use(disabled: Collection[str], *, observe: bool) -> list[Layer]:
    """Return the layers that a rank installs. Without the first, the agent could not tell a rank from a dead one."""
    if observe:
        return [Layer.WATCH]
    return [layer for layer in Layer if layer is Layer.WATCH or not layer.is_disabled(disabled)]
