"""Resolves the parts of a job's tree that depend on its surroundings: variables, and another launcher's command.

The *tree* is the parsed YAML, in which each node has a `span`: its place in the file or in an option. load.py calls two
passes over it, each of which returns a new tree and adds any mistakes to `problems`:

1. `expand_variables` replaces `$NAME` and `~`, and splits `run` into words.
2. `translate_run` turns `run: torchrun --nproc-per-node 8 train.py` into `run: train.py` and `nproc_per_node: 8`.
"""

import shlex
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from zrun.spec.field_types.block import Block
from zrun.spec.field_types.command import EXAMPLE, Commands, RunLine, read_words
from zrun.spec.field_types.kinds import BAD, Kind, ScalarKind
from zrun.spec.fields import JOB
from zrun.spec.launchers.translate import translate
from zrun.spec.launchers.translation import Translation
from zrun.spec.overrides import with_value
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar, SequenceNode
from zrun.spec.syntax.problem import Problems, Span, Wrong, quoted
from zrun.spec.syntax.variables import REFERENCE, Variables, check_length


def expand_variables(
    root: MappingNode,
    caller: Mapping[str, str],
    given: Mapping[str, str],
    notify: Callable[[str], None],
    problems: Problems,
) -> tuple[MappingNode, dict[str, str]]:
    """Return the expanded tree and the job's whole environment. `given` holds the `-e` values, which win.

    `caller` is the environment of the user's shell.
    """
    variables = Variables({**caller, **given}, list_secrets(root))
    # `env` comes first, because the other fields may refer to its variables.
    if isinstance(block := root.get("env"), MappingNode):
        root = _replace_value(root, block, _expand_env(block, variables, given, notify, problems), "env")

    expanded = _expand(root, JOB, variables, "", problems)
    assert isinstance(expanded, MappingNode)
    return expanded, variables.values


def _expand_env(
    block: MappingNode,
    variables: Variables,
    given: Mapping[str, str],
    notify: Callable[[str], None],
    problems: Problems,
) -> MappingNode:
    """Return the `env` block with its values expanded from top to bottom, and add them to `variables`.

    Whether a value is expanded depends on its quotes:

        none     always, with a notice if it takes something from the shell
        double   only if it refers to nothing but the job's own variables
        single   never
    """
    job_variables = {key.text: value.text for key, value in block.pairs if isinstance(value, Scalar)}
    constants = {name: text for name, text in job_variables.items() if "$" not in text and "~" not in text}
    variables.values |= {**constants, **given}  # these may be used above their definition

    pairs = []
    for key, value in block.pairs:
        name = key.text
        expanded = _expand(value, None, variables, f"env.{name}", problems)
        if isinstance(value, Scalar) and _text(expanded) != value.text:
            # A reference to the variable itself, as in `PATH: $PATH:/x`, also takes its value from the shell.
            job_names = (job_variables.keys() - {name}) | given.keys()
            uses_shell = _refers_to_caller(value.text, job_names)
            if uses_shell and value.quoted:
                notify(f"env.{name} is quoted, so it is passed as written; remove the quotes to expand it")
                expanded = value
            elif uses_shell:
                notify(f"env.{name} is expanded from your shell and stored; list a secret under `secrets`")

        variables.values[name] = given.get(name, _text(expanded))
        pairs.append((key, expanded))
    return MappingNode(block.span, pairs)


def list_secrets(root: MappingNode) -> list[str]:
    """Return the names of the job's secret variables, including those that hold the URLs of webhooks."""
    webhooks = (_find(node, ["url_secret"]) for node in _list(root.get("notify")))
    return [_text(node) for node in (*_list(root.get("secrets")), *webhooks)]


def _refers_to_caller(text: str, job_names: set[str]) -> bool:
    """Return whether `text` takes something from the user's shell: `~`, or a variable that is not in `job_names`."""
    names = (reference["plain"] or reference["braced"] for reference in REFERENCE.finditer(text))
    return text.startswith("~") or any(name not in job_names for name in names)


def _expand(node: Node, kind: Kind | None, variables: Variables, path: str, problems: Problems) -> Node:
    """Expand the variables in a field, or in each field of a block.

    `kind` is the field's type in the job's schema, such as a Block of further fields. It is None for a value of `env`.
    """
    if isinstance(node, MappingNode) and isinstance(kind, Block):
        pairs = []
        for key, value in node.pairs:
            field = kind.by_name.get(key.text)
            field_path = f"{path}.{key.text}".lstrip(".")
            pairs.append((key, _expand(value, field.kind, variables, field_path, problems) if field else value))
        return MappingNode(node.span, pairs)

    if not isinstance(node, Scalar) or node.empty:
        return node
    try:
        if isinstance(kind, RunLine):
            return _to_node(read_words(node, variables), node.span)

        single_quoted = node.span.source.text.startswith("'", node.span.start)
        is_free_text = kind is not None and kind.verbatim  # such as the shell commands of `setup`
        if single_quoted or not node.text.isprintable() or is_free_text:
            text = node.text
        else:
            text = variables.expand(node.text)
        if kind is None:
            text = check_length(text)  # an environment variable has a maximum length
        # `quoted` keeps a result such as "" from counting as a missing value.
        return replace(node, text=text, quoted=True)
    except Wrong as wrong:
        problems.add(node.span, f"{path}: {wrong.message}", suggestion=wrong.suggestion)
        return Scalar(node.span, "invalid")  # a placeholder, so that the error is reported only once


def translate_run(
    root: MappingNode, folder: Path, environment: Mapping[str, str], notify: Callable[[str], None], problems: Problems
) -> MappingNode:
    """Return the tree with `run` reduced to a script and its arguments, and the launcher's options as fields."""
    run = root.get("run")
    if not isinstance(run, SequenceNode) or not run.items:
        return root

    workdir = folder / _text(root.get("workdir"))
    python = _text(root.get("python"))
    try:
        translation = Translation(
            read_words(run),
            workdir,
            environment,
            str(workdir / python) if "/" in python else python,
            execute=_text(root.get("launcher")).lower() == "exec",
            once_per_node=_is_true(root, "once_per_node"),
        )
        translate(translation)  # fills in its `run`, `settings` and `notices`

        source_words = run.span.source.text[run.span.start : run.span.end].split()
        for word in translation.run:
            # Warn of `run: train.py *.txt`. The user means the literal text in `'*.txt'`, which keeps its quotes in
            # `source_words` and so is not found there, and in a YAML list, which begins with `[`.
            is_unquoted_glob = "*" in word and word in source_words and not source_words[0].startswith("[")
            if is_unquoted_glob:
                notify(
                    f"{quoted(word)} reaches the script as it is, because no shell expands it; "
                    "quote it if you mean that"
                )
        for notice in translation.notices:
            notify(notice)

        root = _merge_workdir_and_setup(root, translation, workdir, run.span)
        new_root = _replace_value(root, run, _to_node(translation.run, run.span), "run")
        return apply_translation(new_root, translation, run.span)
    except Wrong as wrong:
        problems.add(run.span, f"run: {wrong.message}", expected=EXAMPLE, suggestion=wrong.suggestion)
        return _replace_value(root, run, Scalar(run.span, "invalid"), "run")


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
    if setup_node and (_text(setup_node) or _list(setup_node)):
        own_setup = Commands().read(setup_node, "setup", Problems())
    if own_setup is BAD:
        return root  # reported with the other fields

    new_fields = {}
    if new_workdir is not None:
        new_fields["workdir"] = str(translation.workdir)
        # A relative path to the interpreter still starts at the old workdir.
        if "/" in (python := _text(root.get("python"))):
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

    if commands and (new_workdir or wrapper):
        new_fields["setup"] = " && ".join(commands)
    for name, value in new_fields.items():
        root = with_value(root, [name], _to_node(value, span), span)
    return root


def apply_translation(root: MappingNode, translation: Translation, span: Span) -> MappingNode:
    """Add a translation's settings. Raises Wrong if the job file contradicts one; `--set` overrides them."""
    for path, setting in translation.settings.items():
        keys = path.split(".", 1 if path.startswith("env.") else -1)  # a variable's name may contain dots
        # A setting's `origin` names the option that it comes from. Without one, it is a default and cannot conflict.
        existing = _find(root, keys)
        node = _to_node(setting.value, span)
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


def _replace_value(root: MappingNode, old: Node, new: Node, name: str) -> MappingNode:
    """Return a copy of the tree with `new` as the value of `name`. A duplicate of that key stays, to be reported."""
    return MappingNode(
        root.span, [(key, new if node is old and key.text == name else node) for key, node in root.pairs]
    )


def _to_node(value: str | list[str], span: Span) -> Node:
    if isinstance(value, str):
        return Scalar(span, value, quoted=True)
    return SequenceNode(span, [_to_node(word, span) for word in value])


def _find(node: Node | None, keys: list[str]) -> Node | None:
    for key in keys:
        node = node.get(key) if isinstance(node, MappingNode) else None
    return node


def _text(node: Node | None) -> str:
    return node.text if isinstance(node, Scalar) and not node.empty else ""


def _list(node: Node | None) -> list[Node]:
    return node.items if isinstance(node, SequenceNode) else []
