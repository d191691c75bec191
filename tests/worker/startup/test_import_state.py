"""A standby imports zrun's modules long before it becomes a rank, so they must not note the process's state then."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[3]
RANK_PACKAGES = [
    *(ROOT / "agent/zrun" / name for name in ("capture", "restart", "state", "watch", "worker")),
    *(ROOT / "runner/zrun" / name for name in ("core", "formats")),
]
CHANGING_CALLS = {
    *("time.time", "time.time_ns", "time.monotonic", "time.perf_counter", "datetime.now"),
    *("os.getcwd", "Path.cwd", "env.get", "env.of_rank", "env.snapshot"),
}


def reads_at_import(node):
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
        node = node.args  # only the defaults are evaluated
    elif isinstance(node, ast.If) and "__name__" in ast.unparse(node.test):
        return
    elif isinstance(node, ast.Call) and ast.unparse(node.func) in CHANGING_CALLS:
        yield ast.unparse(node.func)
    elif isinstance(node, ast.Attribute) and ast.unparse(node) in {"sys.argv", "os.environ"}:
        yield ast.unparse(node)
    for child in ast.iter_child_nodes(node):
        yield from reads_at_import(child)


def test_no_module_of_a_rank_reads_at_its_import_what_an_activation_changes():
    paths = [path for package in RANK_PACKAGES for path in package.rglob("*.py")]
    assert paths
    assert [(path, read) for path in paths for read in reads_at_import(ast.parse(path.read_bytes()))] == []
