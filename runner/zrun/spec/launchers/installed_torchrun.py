"""Lists the options of the installed torchrun, which may be newer than zrun. Importing torch would take seconds."""

import ast
import importlib.util
from contextlib import suppress
from pathlib import Path
from typing import Final

_FLAG_ACTIONS: Final = ("check_env", "'store_true'", "'store_false'")


def read_source() -> str:
    """Return the text of torch/distributed/run.py, or "" if this Python has no torch."""
    with suppress(OSError, ImportError, ValueError):
        torch = importlib.util.find_spec("torch")
        if torch is not None and torch.origin:
            return (Path(torch.origin).parent / "distributed/run.py").read_text(encoding="utf-8")
    return ""


def read_options() -> dict[str, bool]:
    """Return whether each long option is a flag, by its name as `OptionParser` spells it."""
    options = {}
    for node in ast.walk(ast.parse(read_source())):
        if not (isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "add_argument"):
            continue
        is_flag = any(word.arg == "action" and ast.unparse(word.value) in _FLAG_ACTIONS for word in node.keywords)
        for argument in node.args:
            if isinstance(argument, ast.Constant) and str(argument.value).startswith("--"):
                options[str(argument.value).removeprefix("--").replace("_", "-")] = is_flag
    return options
