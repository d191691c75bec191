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

    def is_on(self, disabled: Collection[str], *, observe: bool) -> bool:
        """Whether the layer acts on a script that has not asked for it."""
        return not self.is_disabled(disabled) and (self is Layer.WATCH or not observe)
