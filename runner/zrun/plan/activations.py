"""Estimates activation memory for attention (flash or quadratic) and Gated DeltaNet layers.

See docs/reference/plan.md for the method and its sources.
"""

from dataclasses import dataclass
from typing import Final

CHUNK: Final = 64
"""The chunk size, in tokens, of the delta rule in flash-linear-attention."""


@dataclass(frozen=True, slots=True)
class Shape:
    """A model's dimensions. `item_bytes` is the size of the compute dtype."""

    layers: int
    hidden: int
    heads: int
    sequence: int
    item_bytes: float
    deltanet_layers: int = 0
    """How many of the `layers` are Gated DeltaNet layers. The others use attention."""
    kv_heads: int = 0
    """The number of key and value heads, or 0 for as many as `heads`."""
    head_width: int = 0
    """The width of one head, or 0 for `hidden` / `heads`. `width_per_head` applies that default."""
    given_mlp_width: int = 0
    """The width of the MLP, or 0 for the usual four times `hidden`."""
    gated: bool = True
    """Whether the MLP has a gate, as in SwiGLU."""
    dropout: bool = False
    vocabulary: int = 0
    flash: bool = True

    @property
    def width_per_head(self) -> int:
        return self.head_width or self.hidden // self.heads

    @property
    def mlp_width(self) -> int:
        return self.given_mlp_width or 4 * self.hidden


@dataclass(frozen=True, slots=True)
class Activations:
    """Activation bytes: `fixed` + `per_sample` x micro-batch. One layer's backward adds `working_per_sample`."""

    per_sample: float
    working_per_sample: float
    fixed: float = 0.0
    source: str = "estimated"

    def bytes(self, micro_batch: int) -> float:
        return self.fixed + self.per_sample * micro_batch


def estimate_activations(shape: Shape, checkpointing: str) -> Activations:
    """Estimate one sample's activations and logits. Full checkpointing keeps layer inputs plus one whole layer."""
    attention_layers = shape.layers - shape.deltanet_layers
    layer_sizes = []
    if attention_layers:
        layer_sizes.append(attention_layer(shape))
    if shape.deltanet_layers:
        layer_sizes.append(deltanet_layer(shape))
    largest_layer = max(layer_sizes)

    if checkpointing == "full":
        layers_bytes = shape.layers * shape.item_bytes * shape.hidden + largest_layer
    else:
        layers_bytes = attention_layers * attention_layer(shape) + shape.deltanet_layers * deltanet_layer(shape)
    return Activations(
        per_sample=shape.sequence * (layers_bytes + _output_layers(shape)),
        working_per_sample=shape.sequence * largest_layer,
    )


def attention_layer(shape: Shape) -> float:
    """Return an attention layer's activation bytes per token.

    With a plain MLP, dropout, quadratic attention and 16 bits this is 34 h + 5 a s (Korthikanti et al. 2022).
    There h is `hidden`, a is `heads` and s is `sequence`.
    """
    item_bytes = shape.item_bytes
    kv_width = (shape.kv_heads or shape.heads) * shape.width_per_head
    q_width = shape.heads * shape.width_per_head

    saved = item_bytes * shape.hidden  # input of the projections
    saved += item_bytes * (q_width + 2 * kv_width)  # q, k, v
    saved += item_bytes * q_width  # input of the output projection
    if shape.flash:
        saved += 4 * shape.heads  # log-sum-exp of each row, in fp32
    else:
        saved += item_bytes * shape.heads * shape.sequence  # softmax's output
        if shape.dropout:
            saved += (item_bytes + 1) * shape.heads * shape.sequence  # dropout's output and mask
    return saved + _rest_of_layer(shape)


def deltanet_layer(shape: Shape) -> float:
    """Return bytes per token in the chunked form (Yang et al. 2024), which stores one state per chunk."""
    item_bytes = shape.item_bytes
    heads_width = shape.heads * shape.width_per_head

    saved = item_bytes * shape.hidden  # input of the projections
    saved += 2 * item_bytes * 3 * heads_width  # inputs of the short convolution and of its SiLU
    saved += item_bytes * 3 * heads_width  # q, k (of unit length), v
    saved += 2 * 4 * shape.heads  # decay and beta in fp32
    saved += item_bytes * shape.heads * CHUNK  # the solved triangular system of the chunk
    # The recurrent state before each chunk is a square matrix per head.
    saved += item_bytes * shape.heads * shape.width_per_head * shape.width_per_head / CHUNK
    saved += 3 * item_bytes * heads_width  # output of the rule, its gate, the product
    return saved + _rest_of_layer(shape)


def _rest_of_layer(shape: Shape) -> float:
    """Return bytes per token for the inputs of two norms, the MLP and the dropout masks."""
    item_bytes = shape.item_bytes
    mlp_tensors = 4 if shape.gated else 2  # gated: gate, its SiLU, value, product
    mlp = item_bytes * shape.hidden + item_bytes * shape.mlp_width * mlp_tensors
    return 2 * item_bytes * shape.hidden + mlp + (2 * shape.hidden if shape.dropout else 0)


def _output_layers(shape: Shape) -> float:
    """Return bytes per token for the final norm's input and output, the logits, their fp32 copy and log-softmax."""
    return 2 * shape.item_bytes * shape.hidden + shape.vocabulary * (shape.item_bytes + 4 + 4)
