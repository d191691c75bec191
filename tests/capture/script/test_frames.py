"""The parts that depend on the interpreter. They need neither torch nor pytest, so any Python can run this file."""

import builtins
import gc
import subprocess
import sys
import tempfile
import textwrap
import weakref
from pathlib import Path
from types import SimpleNamespace

from zrun.capture.refusal import RefusalError
from zrun.capture.resuming import rewriting
from zrun.capture.script import frames, syntax
from zrun.capture.script.tracer import Tracer


def load(text, levels=None, **names):
    """Run a module, with the loops in these lines edited. Return its variables and its source."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "train.py")
        path.write_text(textwrap.dedent(text))
        source = syntax.source_of(str(path))
    variables = {"__name__": "train", **names}
    exec(compile(source.text, source.file, "exec"), variables)
    if levels:
        rewriting.replace_functions(source, levels)
    return variables, source


def trace(text, at_top):
    """Call `train(step)`. Each `step()` arms a tracer, and `at_top(frame, feeders, loop)` gives a result."""
    variables, source = load(text)
    results = []
    loops = []
    tracer = Tracer(
        lambda frame, feeders: results.append(frame and at_top(frame, feeders, loops[-1])),
        lambda: results.append("failed"),
    )

    def step():
        frame = sys._getframe(1)
        loops.append(syntax.loops_at(source.scope_of(frame.f_code), frame.f_lineno)[-1])
        tracer.arm(frame, loops[-1])

    before = sys.gettrace()
    sys.settrace(None)
    try:
        returned = variables["train"](step)
        assert sys.gettrace() is None
    finally:
        sys.settrace(before)
    return results, returned


def live(frame, _feeders, loop):
    return {name: one for name, one in frames.live_variables_of(frame, loop).items() if name != "step"}


def test_a_trace_ends_at_the_top_of_each_kind_of_loop_before_anything_has_run():
    bodies = (
        "seen += 1; step()\n        if seen == 3: break",
        "with open(__import__('os').devnull):\n            seen += 1\n            step()\n        if seen == 3: return",
        "try:\n            seen += 1; step()\n            if seen < 3: continue\n        finally: pass\n        break",
        "if (\n            (seen := seen + 1) < 4\n        ): step()\n        if seen == 3: break",
    )
    for header in (
        "while True",
        "while 1",
        "while seen < 9",
        "for _ in range(9)",
        "for _ in (\n        range(9)\n    )",
    ):
        for body in bodies:
            results, _ = trace(f"def train(step):\n    seen = 0\n    {header}:\n        {body}\n", live)
            assert results == [{"seen": 1}, {"seen": 2}, None], (header, body, results)


def test_a_loop_that_runs_out_ends_the_trace_without_a_top():
    text = """
    def train(step):
        for epoch in range(2):
            for batch in range(2):
                step()
    """
    results, _ = trace(text, lambda frame, *_: frames.variables_of(frame)["epoch"] + 1)
    assert results == [1, None, 2, None]


def test_an_exception_that_ends_the_loop_is_told_apart():
    text = """
    def train(step):
        try:
            for batch in (1, 0):
                step()
                try: 1 / 0
                except ZeroDivisionError: 1 / batch
        except ZeroDivisionError:
            pass
    """
    assert trace(text, lambda *_: "top")[0] == ["top", "failed"]


def test_variables_that_are_assigned_before_they_are_read_are_not_live():
    text = """
    def train(step):
        total = carried = for_handler = after = unused = closed_over = 0
        def read(): return closed_over
        try:
            for number in range(2):
                logits = number
                if number: sometimes = logits
                total += logits + carried
                carried = sometimes = 1 if number else 0
                step()
        except KeyError:
            return for_handler
        return after, sometimes
    """
    results, _ = trace(text, live)
    assert sorted(results[0]) == ["after", "carried", "closed_over", "for_handler", "number", "total"]


def test_variables_can_be_assigned_and_are_not_kept_alive():
    text = """
    import weakref
    class Large: pass
    def train(step):
        count = 0; cell = 0; leaks = 0; large = Large()
        read = lambda: cell
        for _ in range(3):
            old = weakref.ref(large); large = Large(); leaks += old() is not None
            step()
        return count, read(), leaks
    """
    _, returned = trace(text, lambda frame, *_: frames.assign(frame, {"count": 7, "cell": 8}))
    assert returned == (7, 8, 0)


def test_the_generators_in_a_header_are_found_and_can_be_changed():
    text = """
    def ended():
        yield from ()
    def batches():
        offset = 0
        for number in range(3):
            yield from ended()
            yield number + offset
    def train(step):
        seen = []
        for batch in batches():
            seen.append(batch)
            step()
        return seen
    """

    def shift(_frame, feeders, _loop):
        (scope,) = feeders.scopes()
        scope.assign({"offset": 10})
        return feeders.generator_positions()[0][1]

    results, seen = trace(text, shift)
    assert results[0] == [["number", 1], ["offset", 10]]
    assert seen == [0, 1, 12]


def test_a_function_that_keeps_its_locals_is_refused_where_reading_would_change_them():
    text = """
    def train(step):
        settings = locals()
        for number in range(2):
            step()
        return sorted(settings)
    """

    def read(frame, *_):
        try:
            return frames.variables_of(frame)
        except RefusalError as refusal:
            return refusal.reason

    results, settings = trace(text, read)
    assert settings == ["step"]
    assert sys.version_info >= (3, 13) or "train.py:3 keeps the result of locals()" in results[0]


def test_edited_loops_skip_to_a_pass_and_keep_their_lines():
    text = """
    import sys
    def outer():
        def train():
            seen = []
            for epoch in range(3):
                seen.append("prologue")
                step = 0
                while step < 2:
                    step += 1
                    seen.append((epoch, step, sys._getframe().f_lineno))
                else:
                    seen.append("done")
            return seen
        return train()
    """
    entered = []

    def skips(level):
        frame = sys._getframe(1)
        if level == 1 and entered == [0, 1]:
            entered.append("restored")
            frames.assign(frame, {"step": 1})
        return level == 0 and frames.variables_of(frame)["epoch"] < 2

    hooks = SimpleNamespace(enter=entered.append, over=lambda _, items: items, skips=skips, leave=lambda _: None)
    hooks.awaits = lambda _: False
    variables, _ = load(text, {6: 0, 9: 1})
    setattr(builtins, rewriting.HOOKS, hooks)
    try:
        assert variables["outer"]() == ["prologue", (2, 2, 11), "done"]
    finally:
        delattr(builtins, rewriting.HOOKS)


def test_the_entry_leaves_the_import_of_torch_to_the_script():
    program = "import sys, zrun.capture.start; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_an_object_in_a_frames_trace_slot_dies_with_the_frame():
    class Marker:
        def __call__(self, *_):
            return None

    def train():
        sys._getframe().f_trace = marker = Marker()
        return weakref.ref(marker)

    gc.disable()
    try:
        assert train()() is None
    finally:
        gc.enable()


def test_a_statement_keeps_its_name_unless_it_is_edited():
    loop = "for epoch in range(0):\n    pass\n"
    _, before = load(f"{loop}{loop}")
    _, moved = load(f"# A comment.\nrate = 1\n{loop}\n{loop}")
    _, edited = load(f"{loop}{loop.replace('pass', 'rate = 2')}")
    name = before.name_of(before.tree.body[1])
    assert moved.find(name).lineno == 6
    assert edited.find(name) is None


if __name__ == "__main__":
    frames.check_python()
    for test in [value for name, value in globals().items() if name.startswith("test_")]:
        test()
    print("passed on", sys.version.split()[0])
