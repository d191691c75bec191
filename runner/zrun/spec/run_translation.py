"""Turns `run: torchrun --nproc-per-node 8 train.py` into `run: train.py` and `nproc_per_node: 8`.

launchers/ translates the command. This module merges the result into the job's *tree*: the parsed YAML, in which each
node has a `span`, its place in the file or in an option.
"""

import shlex
from collections.abc import Callable, Mapping
from pathlib import Path

from zrun.spec.field_types.block import Block
from zrun.spec.field_types.command import EXAMPLE, Commands, read_words
from zrun.spec.field_types.kinds import BAD, Kind, ScalarKind
from zrun.spec.fields import JOB
from zrun.spec.launchers.translate import translate
from zrun.spec.launchers.translation import Translation
from zrun.spec.overrides import with_value
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar, SequenceNode
from zrun.spec.syntax.problem import Problems, Span, Wrong, quoted
from zrun.spec.syntax.tree import find_node, items_of, replace_value, text_of, to_node


def translate_run(
    root: MappingNode, folder: Path, environment: Mapping[str, str], notify: Callable[[str], None], problems: Problems
) -> MappingNode:
    """Return the tree with `run` reduced to a script and its arguments, and the launcher's options as fields."""
    run = root.get("run")
    if not isinstance(run, SequenceNode) or not run.items:
        return root

    workdir = folder / text_of(root.get("workdir"))
    python = text_of(root.get("python"))
    try:
        translation = Translation(
            read_words(run),
            workdir,
            environment,
            str(workdir / python) if "/" in python else python,
            is_executable=text_of(root.get("launcher")).lower() == "exec",
            once_per_node=_is_true(root, "once_per_node"),
        )
        translate(translation)  # fills in its `run`, `settings` and `notices`

        _warn_of_globs(translation.run, run.span, notify)
        for notice in translation.notices:
            notify(notice)

        root = _merge_workdir_and_setup(root, translation, workdir, run.span)
        new_root = replace_value(root, run, to_node(translation.run, run.span), "run")
        return apply_translation(new_root, translation, run.span)
    except Wrong as wrong:
        problems.add(run.span, f"run: {wrong.message}", expected=EXAMPLE, suggestion=wrong.suggestion)
        return replace_value(root, run, Scalar(run.span, "invalid"), "run")


def _warn_of_globs(words: list[str], span: Span, notify: Callable[[str], None]) -> None:
    """Warn of `run: train.py *.txt`, but not of `'*.txt'` or a YAML list, where the user means the literal text."""
    source_words = span.source.text[span.start : span.end].split()
    for word in words:
        # A quoted word keeps its quotes in `source_words`, and so is not found there.
        is_unquoted_glob = "*" in word and word in source_words and not source_words[0].startswith("[")
        if is_unquoted_glob:
            notify(
                f"{quoted(word)} reaches the script as it is, because no shell expands it; quote it if you mean that"
            )


def _is_true(root: MappingNode, name: str) -> bool:
    node = root.get(name)
    return node is not None and _parse(node, [name]) is True


def _merge_workdir_and_setup(root: MappingNode, translation: Translation, workdir: Path, span: Span) -> MappingNode:
    """Add the command's `cd` and wrapper to the job's own workdir and setup, which keep their meaning.

    A *wrapper* is a prefix such as `uv run`, which the translation has turned into a setup command. With `workdir: /a`:

        run                       new workdir   new setup   new setup, if the job has `setup: make`
        cd b && python train.py   /a/b          none        cd /a && make
        uv run train.py           /a            WRAPPER     make && cd /a && WRAPPER
        cd b && uv run train.py   /a/b          WRAPPER     cd /a && make && cd /a/b && WRAPPER
    """
    new_workdir = translation.settings.pop("workdir", None)
    wrapper = translation.settings.pop("setup", None)
    setup_node = root.get("setup")
    own_setup = None
    if setup_node and (text_of(setup_node) or items_of(setup_node)):
        own_setup = Commands().read(setup_node, "setup", Problems())
    if own_setup is BAD:
        return root  # reported with the other fields

    new_fields = {}
    if new_workdir is not None:
        new_fields["workdir"] = str(translation.workdir)
        # A relative path to the interpreter still starts at the old workdir.
        if "/" in (python := text_of(root.get("python"))):
            new_fields["python"] = str(workdir / python)

    # The job's own setup runs in the old workdir, and the wrapper in the new one.
    commands = []
    if own_setup:
        if new_workdir is not None:
            commands.append(f"cd {shlex.quote(str(workdir))}")
        # The braces make the job's setup one operand of `&&`. The line break ends any comment in its last line.
        commands.append(f"{{ {own_setup}\n}}")
    if wrapper is not None:
        if own_setup:
            commands.append(f"cd {shlex.quote(str(translation.workdir))}")
        commands.append(str(wrapper.value))

    # Without a `cd` or a wrapper, the job's own setup stays as it was written.
    if commands and (new_workdir or wrapper):
        new_fields["setup"] = " && ".join(commands)
    for name, value in new_fields.items():
        root = with_value(root, [name], to_node(value, span), span)
    return root


def apply_translation(root: MappingNode, translation: Translation, span: Span) -> MappingNode:
    """Add a translation's settings. Raises Wrong if the job file contradicts one; `--set` overrides them."""
    for path, setting in translation.settings.items():
        keys = path.split(".", 1 if path.startswith("env.") else -1)  # a variable's name may contain dots
        # A setting's `origin` names the option that it comes from. Without one, it is a default and cannot conflict.
        existing = find_node(root, keys)
        node = to_node(setting.value, span)
        if existing is None:
            root = with_value(root, keys, node, span)
        elif setting.origin and existing.span.source.is_file and _parse(existing, keys) != _parse(node, keys):
            message = f"{setting.origin} means {path}: {setting.value}, but the job file sets another value"
            raise Wrong(message, "keep one of the two")
    return root


def _parse(node: Node, keys: list[str]) -> object:
    """Return the node's value as the field at `keys` would read it, so that `60s` and `1m` compare as equal."""
    kind: Kind = JOB
    for key in keys:
        kind = kind.by_name[key].kind if isinstance(kind, Block) else ScalarKind("text", str, {})
    return kind.read(node, "", Problems())
