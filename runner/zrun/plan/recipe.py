"""Dtype recipes, which give the bytes per parameter of each kind of state. They are never read from a checkpoint.

See docs/reference/plan.md for the method and its sources.
"""

from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from zrun.core.errors import UsageError

ITEM_BYTES: Final = {"fp64": 8.0, "fp32": 4.0, "bf16": 2.0, "fp16": 2.0, "fp8": 1.0, "int8": 1.0 + 4 / 256, "none": 0.0}
"""int8 is block-wise quantised: one byte, and one fp32 maximum for each block of 256."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """The training dtypes. `gather` is used to gather parameters and to compute, and `reduce` to reduce gradients."""

    name: str
    parameters: str = "bf16"
    gradients: str = "bf16"
    master: str = "fp32"
    """The dtype of the optimizer's own copy of the weights, or `none`."""
    moments: tuple[str, ...] = ("fp32", "fp32")
    """One dtype for each value that the optimizer keeps per parameter. Adam keeps two."""
    gather: str = "bf16"
    reduce: str = "bf16"

    @property
    def parameter_bytes(self) -> float:
        return ITEM_BYTES[self.parameters]

    @property
    def gradient_bytes(self) -> float:
        return ITEM_BYTES[self.gradients]

    @property
    def optimizer_bytes(self) -> float:
        """Master weights and moments."""
        return ITEM_BYTES[self.master] + sum(ITEM_BYTES[dtype] for dtype in self.moments)

    @property
    def widest_moment_bytes(self) -> float:
        return max((ITEM_BYTES[dtype] for dtype in self.moments), default=0.0)

    @property
    def gather_bytes(self) -> float:
        return ITEM_BYTES[self.gather]

    @property
    def reduce_bytes(self) -> float:
        return ITEM_BYTES[self.reduce]

    def to_json(self) -> dict[str, Any]:
        sizes = {
            "parameters": self.parameter_bytes,
            "gradients": self.gradient_bytes,
            "optimizer": self.optimizer_bytes,
        }
        return {
            **asdict(self),
            "moments": list(self.moments),
            "bytes_per_parameter": {**sizes, "total": sum(sizes.values())},
        }


RECIPES: Final = {
    recipe.name: recipe
    for recipe in (
        Recipe("mixed"),
        Recipe("bf16", master="none", moments=("bf16", "bf16")),
        Recipe("8bit", moments=("int8", "int8")),
        Recipe("fp32", parameters="fp32", gradients="fp32", master="none", gather="fp32", reduce="fp32"),
        Recipe("fsdp2-mixed", parameters="fp32", gradients="fp32", master="none", gather="bf16", reduce="fp32"),
    )
}
_PARTS: Final = ("parameters", "gradients", "master", "gather", "reduce")


def parse_recipe(text: str) -> Recipe:
    """Parse a recipe name, or overrides of `mixed` such as `master=none,moments=int8+int8`. Raises UsageError."""
    if text in RECIPES:
        return RECIPES[text]

    recipe = replace(RECIPES["mixed"], name="own")
    for part in text.split(","):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        dtypes = tuple(value.split("+")) if name == "moments" and value != "none" else (value,)
        if not equals or name not in {*_PARTS, "moments"} or any(dtype not in ITEM_BYTES for dtype in dtypes):
            raise UsageError(
                f"{part!r} is not a recipe",
                f"one of {', '.join(RECIPES)}; or parts ({', '.join(_PARTS)}, moments) of {', '.join(ITEM_BYTES)}, "
                "for example parameters=bf16,gradients=bf16,master=none,moments=int8+int8",
            )

        if name == "moments":
            recipe = replace(recipe, moments=() if value == "none" else dtypes)
        else:
            recipe = replace(recipe, **{name: value})  # type: ignore[arg-type]

    if "none" in {recipe.parameters, recipe.gradients, recipe.gather, recipe.reduce}:
        raise UsageError(
            "parameters, gradients, gather and reduce each need a dtype", "only master and moments may be none"
        )
    return recipe
