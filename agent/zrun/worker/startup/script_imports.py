"""Finds out whether a script, or a local module that it imports, imports a package. It only reads source text."""

import re
import sys
import sysconfig
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

_IMPORT: Final = re.compile(r"(?:^|;)[ \t]*(?:from[ \t]+([\w.]+)[ \t]+)?import[ \t]+(\([^)]*|[^\n;#]*)", re.MULTILINE)
_NAME: Final = re.compile(r"(?:^|[,(\n])\s*(\w[\w.]*)")
_MAX_FILES: Final = 500


def imports_zrun(arguments: Sequence[str], search_path: Sequence[str]) -> bool:
    return imports_package(arguments, search_path, ("zrun",))


def imports_package(
    arguments: Sequence[str], search_path: Sequence[str], wanted: Collection[str], *, follows_tools: bool = False
) -> bool:
    """`arguments` start with a script, or with `-m` and a module.

    With `follows_tools`, the packages that a program in a `bin` folder imports are searched like local ones.
    """
    roots = [Path(entry) for entry in search_path]
    if arguments[0] == "-m":
        pending = [file for root in roots for file in _sources(root, f"{arguments[1]}.__main__")]
    else:
        script = Path(arguments[0])
        pending = [script / "__main__.py" if script.is_dir() else script]
    library = sysconfig.get_path("stdlib")
    local = [root for root in roots if not root.name.endswith("-packages") and not root.is_relative_to(library)]
    packages = {arguments[1].partition(".")[0]} if arguments[0] == "-m" else set()
    if follows_tools and Path(arguments[0]).parent.name == "bin":
        packages = {name.partition(".")[0] for name in _imports(Path(arguments[0]))} - sys.stdlib_module_names
    seen: set[tuple[Path, str]] = set()
    listed = set(pending)
    for count, file in enumerate(pending):  # grows while it is read
        for name in _imports(file) if count < _MAX_FILES else ():
            top = name.partition(".")[0]
            level = len(name) - len(name.lstrip("."))
            if top in wanted:
                return True
            if top == "torch":  # on PYTHONPATH it looks local, and would use up all the files and seconds of each start
                continue
            for root in file.absolute().parents[level - 1 : level] if level else roots if top in packages else local:
                if (root, name) not in seen:
                    seen.add((root, name))
                    sources = [source for source in _sources(root, name[level:]) if source not in listed]
                    listed.update(sources)
                    pending.extend(sources)
    return False


def _imports(file: Path) -> Iterator[str]:
    try:
        text = file.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return
    for module, names in _IMPORT.findall(text):
        prefix = module if not module or module.endswith(".") else f"{module}."
        yield from (prefix + name for name in _NAME.findall(names) or ["__init__"])


def _sources(folder: Path, module: str) -> Iterator[Path]:
    """Yield the files that importing `module` from `folder` runs."""
    try:
        for part in module.split("."):
            yield from (file for file in (folder / f"{part}.py", folder / part / "__init__.py") if file.is_file())
            folder /= part
            if not folder.is_dir():
                return
    except OSError:
        return  # an unreadable entry of sys.path
