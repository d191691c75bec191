"""The fields of the `plan` block, which are also the options of `zrun plan`, and their value types."""

import re
from decimal import Decimal
from typing import Any, Final

from zrun.spec import job
from zrun.spec.field_types import units
from zrun.spec.field_types.block import Block, Field
from zrun.spec.field_types.kinds import BAD, ScalarKind, choice, find_word
from zrun.spec.field_types.values import BOOLEAN, SIZE, TEXT, duration, number, omitted_if_none
from zrun.spec.syntax.nodes import MappingNode, Scalar
from zrun.spec.syntax.problem import Problems, Source, Span, Wrong, quoted

PUBLISHED: Final = {"rsc-1": 6.50, "rsc-2": 2.34, "llama-3": 3.789}
"""Published failure rates per 1000 node-days. See docs/reference/plan.md for the sources."""

_AMOUNT: Final = rf"({units.NUMBER})\s*"
_COUNT_SCALES: Final = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "B": 10**9, "G": 10**9, "T": 10**12}
"""The suffixes of counts, where B means billion."""
_SI_SCALES: Final = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12, "P": 10**15}
"""The SI prefixes of bit rates and FLOP/s."""
_STRING_OR_NUMBER: Final = {"type": ["string", "number"]}


def count(text: str) -> int:
    """Parse a count: `27B` is 27000000000."""
    match = re.fullmatch(_AMOUNT + r"([KMBGT]?)", text.upper())
    if not match:
        raise Wrong(f"{quoted(text)} is not a count", "for example 27B, 350M or 124439808")
    value = round(Decimal(match[1]) * _COUNT_SCALES[match[2]])
    if not 0 < value <= units.LARGEST:
        raise Wrong(f"{quoted(text)} is out of range", "for example 27B")
    return value


def _show_count(value: int) -> str:
    for unit in ("T", "B", "M", "k"):
        if value % _COUNT_SCALES[unit] == 0:
            return f"{value // _COUNT_SCALES[unit]}{unit}"
    return str(value)


def rate(text: str) -> float:
    """Parse a bandwidth into bytes per second: `450GB/s` is 4.5e11, and `400Gb/s` (bits) is 5e10."""
    if bits := re.fullmatch(_AMOUNT + r"([kMGT])(?:b|bit)/s|" + _AMOUNT + r"([kMGT])bps", text):
        # The groups 1 and 2 match `400Gb/s`, and 3 and 4 match `400Gbps`.
        amount = bits[1] or bits[3]
        scale = bits[2] or bits[4]
        return _positive(text, float(amount) * _SI_SCALES[scale] / 8)

    size, slash, time_unit = text.partition("/")
    if not slash or time_unit != "s":
        raise Wrong(f"{quoted(text)} is not a rate", f"{size}/s" if re.search("B$", size) else "450GB/s, or 400Gb/s")
    if not size.endswith("B"):
        raise Wrong(f"{quoted(text)} could be in bits or in bytes", "GB/s for bytes, or Gb/s for bits")
    return _positive(text, float(units.size_bytes(size)))


def _show_rate(value: float) -> str:
    return f"{units.show_size(int(value))}/s"


def _flops(text: str) -> float:
    match = re.fullmatch(_AMOUNT + r"([kMGTP]?)(?i:FLOPS?|FLOP/s)?", text)
    if not match or not match[2]:  # the prefix is required: a bare `989` would hardly mean 989 FLOP/s
        raise Wrong(f"{quoted(text)} is not a speed", "989T or 989TFLOPS: dense operations per second on one rank")
    return _positive(text, float(match[1]) * _SI_SCALES[match[2]])


def _show_flops(value: float) -> str:
    return f"{value / 1e12:.9f}".rstrip("0").rstrip(".") + "T"


def _fraction(text: str) -> float:
    if match := re.fullmatch(_AMOUNT + "(%?)", text):
        value = float(match[1]) / (100 if match[2] else 1)
        if 0 <= value <= 1:
            return value
    raise Wrong(f"{quoted(text)} is not a fraction between 0 and 1", "40% or 0.4")


def _positive_fraction(text: str) -> float:
    return _positive(text, _fraction(text))


def _failures(text: str) -> float:
    if name := find_word(text, PUBLISHED):
        return PUBLISHED[name]
    if not re.fullmatch(_AMOUNT, text):
        hint = f"a number such as 6.5, or a published one: {', '.join(PUBLISHED)}"
        raise Wrong(f"{quoted(text)} is not a failure rate", hint)
    return float(text)


def _positive(text: str, value: float) -> float:
    if value <= 0:
        raise Wrong(f"{quoted(text)} is not positive", "use a value greater than 0")
    return value


def _show_decimal(value: float) -> str:
    return f"{value:.12f}".rstrip("0").rstrip(".")


# ScalarKind takes a description for error messages, the parser, the JSON schema and the formatter.
COUNT: Final = omitted_if_none(
    ScalarKind("a count such as 27B or 350M", count, {"type": ["string", "integer"]}, _show_count)
)
RATE: Final = omitted_if_none(
    ScalarKind("a rate such as 450GB/s, or in bits 400Gb/s", rate, {"type": "string"}, _show_rate)
)
FLOPS: Final = omitted_if_none(
    ScalarKind("operations per second, such as 989T", _flops, {"type": "string"}, _show_flops)
)
SHARE: Final = omitted_if_none(ScalarKind("a fraction such as 40% or 0.4", _fraction, _STRING_OR_NUMBER, _show_decimal))
MFU: Final = omitted_if_none(
    ScalarKind("a fraction such as 40% or 0.4", _positive_fraction, _STRING_OR_NUMBER, _show_decimal)
)
FAILURES: Final = omitted_if_none(
    ScalarKind(f"failures per 1000 node-days, or {' | '.join(PUBLISHED)}", _failures, _STRING_OR_NUMBER, _show_decimal)
)
_BYTES: Final = omitted_if_none(SIZE)
_DURATION: Final = omitted_if_none(duration(above_zero=False))
_OPTIONAL_TEXT: Final = omitted_if_none(TEXT)
_FLAG: Final = omitted_if_none(BOOLEAN)


def _number(what: str, most: int = 10**7) -> ScalarKind:
    return omitted_if_none(number(what, 1, most))


def _one_of(*words: str) -> ScalarKind:
    return omitted_if_none(choice(*words))


PLAN: Final = Block(
    job.Plan,
    (
        Field("params", COUNT, "number of model parameters, counting tied ones once"),
        Field("frozen", COUNT, "number of parameters that need no gradient (default: 0)"),
        Field(
            "model",
            _OPTIONAL_TEXT,
            "model to size instead of giving params: a MODULE:CALLABLE that returns the module (built on the meta "
            "device), or a safetensors file, index or directory",
        ),
        Field(
            "loss",
            _OPTIONAL_TEXT,
            "MODULE:CALLABLE that takes the model and a micro-batch size and returns the loss; activation memory is "
            "then counted instead of estimated",
        ),
        Field("layers", _number("a number of layers"), "number of layers in the model"),
        Field(
            "deltanet_layers",
            omitted_if_none(number("a number of layers", 0, 10**7)),
            "number of layers that use Gated DeltaNet instead of attention (default: 0)",
        ),
        Field("hidden", _number("a width"), "hidden size of the model"),
        Field("heads", _number("a number of heads"), "number of query heads"),
        Field("kv_heads", _number("a number of heads"), "number of key and value heads (default: heads)"),
        Field("head_width", _number("a width"), "dimension of one attention head (default: hidden / heads)"),
        Field("inner", _number("a width"), "intermediate size of the MLP (default: 4 x hidden)"),
        Field("mlp", _one_of("gated", "plain"), "MLP type: gated (SwiGLU) or plain (two matrices) (default: gated)"),
        Field("dropout", _FLAG, "whether dropout masks count toward activation memory: true or false (default: false)"),
        Field("vocabulary", _number("a number of tokens"), "vocabulary size, used to count the memory of the logits"),
        Field(
            "wrap",
            _OPTIONAL_TEXT,
            "sizes of the FSDP wrap units in order, such as 64x400M or 16x(3x420M,430M); the remaining parameters "
            "form the root unit. With a MODULE:CALLABLE model: layer or superblock",
        ),
        Field("world", _number("a number of ranks"), "total number of ranks (default: nodes x nproc_per_node)"),
        Field(
            "ranks_per_node",
            _number("a number of ranks", 1024),
            "number of ranks on each node (default: nproc_per_node, or 8)",
        ),
        Field("memory", _BYTES, "device memory of one rank, such as 80GB"),
        Field(
            "headroom",
            SHARE,
            "fraction of device memory reserved for the context, libraries and fragmentation (default: 10%)",
        ),
        Field(
            "recipe",
            _OPTIONAL_TEXT,
            "training dtypes: mixed, bf16, 8bit, fp32, fsdp2-mixed, or a list such as "
            "`parameters=bf16,gradients=bf16,master=none,moments=int8+int8` (default: mixed)",
        ),
        Field(
            "strategy",
            _one_of("ddp", "zero1", "zero2", "zero3", "fsdp-noreshard", "hsdp", "hpz", "mics"),
            "sharding strategy of the script: ddp, zero1, zero2, zero3, fsdp-noreshard, hsdp, hpz or mics; a launch "
            "warns if it does not fit (default: the one seen in an earlier run)",
        ),
        Field(
            "optimizer",
            _one_of("foreach", "fused", "loop"),
            "optimizer implementation, which determines its temporary memory: foreach, fused or loop (default: "
            "foreach)",
        ),
        Field(
            "ddp_buckets",
            _one_of("copy", "view"),
            "DDP gradient buckets: copy, or view if the script sets gradient_as_bucket_view (default: copy)",
        ),
        Field(
            "micro_batch",
            _number("a number of samples"),
            "samples per rank in one forward and backward pass (default: 1)",
        ),
        Field(
            "accumulate",
            _number("a number of accumulation steps"),
            "gradient accumulation steps per optimizer step (default: 1)",
        ),
        Field(
            "sync",
            _one_of("every", "last"),
            "which backward passes of a step reduce sharded gradients: every, or last, which holds full gradients "
            "until then (default: every)",
        ),
        Field("sequence", _number("a number of tokens"), "sequence length in tokens"),
        Field("checkpointing", _one_of("none", "full"), "activation checkpointing: none or full (default: none)"),
        Field(
            "attention", _one_of("flash", "quadratic"), "attention implementation: flash or quadratic (default: flash)"
        ),
        Field(
            "routing",
            _one_of("flat", "hierarchical"),
            "collective algorithm: flat for one ring over all ranks, or hierarchical for separate intra-node and "
            "inter-node rings (default: flat)",
        ),
        Field("intra", RATE, "intra-node bandwidth of one rank, such as 450GB/s"),
        Field("inter", RATE, "inter-node bandwidth of one node over all its network adapters, such as 400Gb/s"),
        Field("latency_intra", _DURATION, "latency of one hop within a node"),
        Field("latency_inter", _DURATION, "latency of one hop between nodes"),
        Field("flops", FLOPS, "peak FLOP/s of one rank in the recipe's dtype, such as 989T"),
        Field("mfu", MFU, "model FLOPs utilization, the fraction of peak FLOP/s achieved (default: 40%)"),
        Field("storage", RATE, "read and write bandwidth of the checkpoint storage, for all ranks together"),
        Field("staging", RATE, "rate at which one rank copies its state to host memory"),
        Field(
            "failures",
            FAILURES,
            "job-interrupting failures per 1000 node-days, or a published rate: rsc-1, rsc-2 or llama-3 (default: "
            "rsc-1)",
        ),
        Field("detection", _DURATION, "time from a fault to its detection (default: measured in earlier runs, or 60s)"),
        Field(
            "restart", _DURATION, "time from detection to the first new step (default: measured in earlier runs, or 5m)"
        ),
        Field(
            "stall", _DURATION, "time for which a checkpoint blocks training (default: derived from staging or storage)"
        ),
    ),
)


def option(name: str) -> str:
    """Return the command-line option of a field."""
    return f"--{name.replace('_', '-')}"


def read_options(given: dict[str, str], problems: Problems) -> dict[str, Any]:
    """Parse command-line options into attributes of `job.Plan`, adding errors to `problems` by option."""
    # Build the tree that a job file's `plan` block would give, so that the same parser reads it.
    pairs = []
    for name, text in given.items():
        source = Source(f"{option(name)} {text}", text, is_file=False)
        span = Span(source, 0, len(text))
        pairs.append((Scalar(span, name), Scalar(span, text)))
    values = PLAN.collect(MappingNode(Span(Source("options", "", is_file=False), 0, 0), list(pairs)), "", problems)
    return {} if values is BAD else dict(values)
