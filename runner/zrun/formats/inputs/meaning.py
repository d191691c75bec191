"""Gives a file's *meaning* a digest: a module's syntax tree, or the parsed value of YAML, JSON or TOML."""

import ast
import hashlib
import importlib
import json
import warnings
from contextlib import suppress
from types import ModuleType
from typing import Any, Final

SUFFIXES: Final = (".py", ".json", ".yaml", ".yml", ".toml")


def digest_meaning(file: str, content: bytes) -> str:
    """Return "" if the file has another format, is malformed, or has no parser in this environment."""
    # Each parser has errors of its own, and would repeat the warnings that the script has got.
    with suppress(Exception), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return hashlib.sha256(_spell(file, content).encode(errors="backslashreplace")).hexdigest()
    return ""


def _spell(file: str, content: bytes) -> str:
    if file.endswith(".py"):
        return ast.dump(ast.parse(content), annotate_fields=False)
    if file.endswith(".json"):
        return json.dumps(json.loads(content), sort_keys=True)
    if file.endswith(".toml"):
        return json.dumps(_import_first("tomllib", "tomli").loads(content.decode()), sort_keys=True, default=repr)
    if file.endswith((".yaml", ".yml")):
        yaml = _import_first("yaml", "ruamel.yaml")
        parser = yaml.YAML(typ="safe", pure=True) if hasattr(yaml, "YAML") else yaml
        # Nodes need no constructors, so a script's own tags, such as `!include`, are neither refused nor run.
        return repr([_simplify(document) for document in parser.compose_all(content.decode())])
    raise ValueError(file)


def _simplify(node: Any) -> tuple[str, Any]:
    tag = str(node.tag)
    if node.id == "mapping":
        return tag, sorted(((_simplify(key), _simplify(value)) for key, value in node.value), key=lambda pair: pair[0])
    if node.id == "sequence":
        return tag, [_simplify(element) for element in node.value]
    if tag == "tag:yaml.org,2002:float":
        with suppress(ValueError):  # such as `.inf`
            return tag, float(node.value)
    return tag, node.value


def _import_first(name: str, alternative: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ImportError:
        return importlib.import_module(alternative)
