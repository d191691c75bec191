"""Describes a call of `train()` or `fit()`, so that a later attempt can recognize it."""

import ast
import hashlib
import linecache
import traceback
from collections.abc import Iterable, Mapping
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any, Final

import torch

from zrun.core import env
from zrun.core.diagnosis import user_code
from zrun.core.interpreters import ENTRY
from zrun.core.strings.redact import Redactor
from zrun.restart.resume import (
    settings,
)
from zrun.restart.resume.call_matching import Call
from zrun.watch.rank.context import current_rank

_ZRUN_FOLDERS: Final = (Path(__file__).parents[2], Path(user_code.__file__).parents[1], ENTRY)
"""agent/zrun, and `core` and `entry` in runner/zrun, whose frames are not the user's."""
_USER_CODE: Final = user_code.UserCode(ours=tuple(map(user_code.folder, _ZRUN_FOLDERS)))


def describe(directory: object, model: Any, rates: object, requested: object, arguments: Mapping[str, Any]) -> Call:
    """Describe the `train()` or `fit()` call that is on the stack.

    `directory` is its output folder, `rates` are its learning rates, and `arguments` are the framework's settings.
    `requested` is the checkpoint from which the script asks to resume, if any.
    """
    frames = [frame for frame, _ in traceback.walk_stack(None) if _USER_CODE.is_user_file(frame.f_code.co_filename)]
    site = " ".join(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}" for frame in frames)

    # A lazy module's parameters have no shape before its first forward pass, so they do not help to identify the call.
    lazy = torch.nn.parameter.UninitializedParameter
    shapes = [
        (name, tuple(parameter.shape))
        for name, parameter in model.named_parameters()
        if not isinstance(parameter, lazy)
    ]
    signature = _digest((shapes, rates))
    shapes_digest = _digest(shapes)
    in_loop = any(map(_in_loop, frames))

    # The description is stored on disk, so leave out any setting that contains a secret.
    secrets = Redactor(env.select(current_rank().settings.secrets).values())
    defining_settings = {
        name: value for name, value in settings.of_arguments(arguments).items() if not secrets.finds_secret_in(value)
    }
    defining_settings[settings.SHAPES] = shapes_digest
    return Call(
        directory=str(directory),
        site=site,
        signature=signature,
        requested=str(requested) if requested else None,
        in_loop=in_loop,
        settings=defining_settings,
        seed=torch.initial_seed(),
        lines=_digest_lines(frames),
    )


def _digest(description: object) -> str:
    return hashlib.sha256(repr(description).encode()).hexdigest()[:16]


def _digest_lines(frames: Iterable[FrameType]) -> str:
    """Return a digest of the frames' current lines, or "" if a source is missing.

    It survives an edit that only moves the lines, because it uses no line numbers. The second of three equal lines is
    described as `("train.py", "trainer.train()", 2, 3)`.
    """
    described = []
    for frame in frames:
        file = frame.f_code.co_filename
        lines = [line.strip() for line in linecache.getlines(file)]
        if not 0 < frame.f_lineno <= len(lines):
            return ""
        text = lines[frame.f_lineno - 1]
        occurrence = lines[: frame.f_lineno].count(text)
        described.append((Path(file).name, text, occurrence, lines.count(text)))
    return _digest(described)


def _in_loop(frame: FrameType) -> bool:
    """Return whether the call that `frame` is making stands inside a loop.

    The test is whether the call ends within a loop's source text. That takes columns: in `fit([x for x in data])`, the
    call ends on the comprehension's line, but after it. Python 3.10 has no `co_positions`, so there only lines count.
    """
    loop_types = (ast.For, ast.While, ast.ListComp, ast.DictComp, ast.GeneratorExp)
    positions: Iterable[tuple[Any, ...]] = getattr(frame.f_code, "co_positions", tuple)()
    # There is one position for each two bytes of bytecode: its first and last line, and its first and last column.
    _, end_line, _, end_column = next(islice(positions, frame.f_lasti // 2, None), (None,) * 4)
    call_end = (end_line or frame.f_lineno, end_column or 0)

    nodes = ast.walk(ast.parse("".join(linecache.getlines(frame.f_code.co_filename))))
    loops = (node for node in nodes if isinstance(node, loop_types))
    return any((loop.lineno, 0) <= call_end <= (loop.end_lineno or 0, loop.end_col_offset or 0) for loop in loops)
