"""Finds out whether a script imports a package, without running the script.

Some choices are due before the script's first line: how to seed it depends on whether it uses zrun (seeds.py), and how
to start it on whether it uses a framework (command/stages.py). The import may be in any of the user's modules,
so the search begins at the script and follows its import statements from file to file. It stays out of installed
libraries. It only matches source text, so it misses dynamic imports, and counts those that never run.
"""

import re
import sys
import sysconfig
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

_IMPORT: Final = re.compile(
    r"(?:^|;)[ \t]*(?:lazy[ \t]+)?(?:from[ \t]+([\w.]+)[ \t]+)?import[ \t]+(\([^)]*|[^\n;#]*)", re.MULTILINE
)
"""Matches an import statement. Its groups are the module after `from`, if any, and the list after `import`."""
_NAME: Final = re.compile(r"(?:^|[,(\n])\s*(\w[\w.]*)")
"""Matches each name in that list, without its `as` alias."""
_ALIAS: Final = re.compile(r"(\w[\w.]*)[ \t]+as[ \t]+(\w+)")
_ATTRIBUTE: Final = re.compile(r"(?<![\w.])(\w+)((?:\.\w+)+)")
"""Matches `a.b.c`. Its groups are `a` and `.b.c`."""
_MAX_FILES: Final = 500


def imports_zrun(arguments: Sequence[str], search_path: Sequence[str]) -> bool:
    return imports_package(arguments, search_path, ("zrun",))


def imports_package(
    arguments: Sequence[str], search_path: Sequence[str], wanted: Collection[str], *, follows_tools: bool = False
) -> bool:
    """Return whether a program, or a local module that it imports, imports one of the `wanted` packages.

    `arguments` start with a script, or with `-m` and a module. `search_path` is the program's sys.path.
    With `follows_tools`, the packages that a program in a `bin` folder imports are searched like local ones.
    """
    roots = [Path(entry) for entry in search_path]
    search = _ImportSearch(roots, _program_packages(arguments, follows_tools=follows_tools))
    sources = search.walk(_entry_files(arguments, roots))
    return any(_package_of(module) in wanted for source in sources for module in _imports(source))


def read_sources(arguments: Sequence[str], search_path: Sequence[str]) -> Iterator[str]:
    """Yield the text of a program, and of each local module that it imports."""
    roots = [Path(entry) for entry in search_path]
    search = _ImportSearch(roots, _program_packages(arguments, follows_tools=False))
    return search.walk(_entry_files(arguments, roots))


def used_names(source: str) -> set[str]:
    """Return the dotted names that a source text imports, or reaches through an import.

    After `import transformers as hf`, the expression `hf.Trainer` gives `transformers.Trainer`.
    """
    variables: dict[str, str] = {}
    for module, name_list in _IMPORT.findall(source):
        variables |= {_package_of(name): _qualify(module, _package_of(name)) for name in _NAME.findall(name_list)}
        variables |= {alias: _qualify(module, name) for name, alias in _ALIAS.findall(name_list)}
    attributes = {variables[first] + rest for first, rest in _ATTRIBUTE.findall(source) if first in variables}
    return {*_imports(source), *attributes}


def _entry_files(arguments: Sequence[str], roots: Sequence[Path]) -> list[Path]:
    """Return the files that Python runs first."""
    if arguments[0] == "-m":
        return [file for root in roots for file in _sources(root, f"{arguments[1]}.__main__")]
    script = Path(arguments[0])
    return [script / "__main__.py" if script.is_dir() else script]


def _program_packages(arguments: Sequence[str], *, follows_tools: bool) -> set[str]:
    """Return the packages that are the program itself, and so are searched even if they are installed."""
    if arguments[0] == "-m":
        return {_package_of(arguments[1])}
    script = Path(arguments[0])
    if follows_tools and script.parent.name == "bin":
        return {_package_of(module) for module in _imports(_read(script))} - sys.stdlib_module_names
    return set()


class _ImportSearch:
    """A breadth-first search through a program's files. A *root* is a folder in which modules are looked up."""

    def __init__(self, roots: Sequence[Path], program_packages: Collection[str]) -> None:
        self._roots = roots
        self._local_roots = _without_libraries(roots)
        self._program_packages = program_packages
        self._lookups: set[tuple[Path, str]] = set()

    def walk(self, entry_files: Sequence[Path]) -> Iterator[str]:
        """Yield the text of these files and of their imports, direct or not. At most _MAX_FILES files are read."""
        queue = deque(entry_files)
        known_files = set(entry_files)
        for _ in range(_MAX_FILES):
            if not queue:
                return
            file = queue.popleft()
            text = _read(file)
            yield text
            for module in _imports(text):
                for source in self._look_up(module, importer=file):
                    if source not in known_files:
                        known_files.add(source)
                        queue.append(source)

    def _look_up(self, module: str, importer: Path) -> Iterator[Path]:
        """Yield the module's files. Many files import the same module, so each root is asked for it only once."""
        for root in self._roots_to_search(module, importer):
            if (root, module) not in self._lookups:
                self._lookups.add((root, module))
                yield from _sources(root, module.lstrip("."))

    def _roots_to_search(self, module: str, importer: Path) -> Sequence[Path]:
        dots = len(module) - len(module.lstrip("."))
        if dots:  # one dot is the importer's folder, and each further one goes up, as long as there is a parent
            return importer.absolute().parents[dots - 1 : dots]

        package = _package_of(module)
        # On PYTHONPATH these look local, and would use up _MAX_FILES and seconds of each start.
        if package in ("torch", "zrun"):
            return []
        if package in self._program_packages:
            return self._roots
        return self._local_roots


def _without_libraries(roots: Sequence[Path]) -> list[Path]:
    """Leave out site-packages, dist-packages and the standard library."""
    standard_library = sysconfig.get_path("stdlib")
    return [root for root in roots if not root.name.endswith("-packages") and not root.is_relative_to(standard_library)]


def _package_of(module: str) -> str:
    """Return the top-level package, or "" for a relative import."""
    return module.partition(".")[0]


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return ""


def _imports(source: str) -> Iterator[str]:
    """Yield the dotted names that a text imports. `from a import b` gives `a.b`, because `b` may be a module."""
    for module, name_list in _IMPORT.findall(source):
        names = _NAME.findall(name_list) or ["__init__"]  # `import *` names nothing, but runs the package
        for name in names:
            yield _qualify(module, name)


def _qualify(module: str, name: str) -> str:
    return module + name if not module or module.endswith(".") else f"{module}.{name}"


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
