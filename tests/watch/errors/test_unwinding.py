"""Predicting, during cleanup, whether an exception will end the script."""

import contextlib
import sys
import threading

import pytest
from tests.support.watch.unwinding import calls_the_script, judged

from zrun.core.support import rank_limitation
from zrun.watch.errors import unwinding
from zrun.watch.errors.bytecode.context_managers import always_returns_false
from zrun.watch.errors.bytecode.disassembly import disassemble

LEAVES = {
    "finally": """
        try:
            raise ValueError
        finally:
            ask()
    """,
    "finally with work that may fail and is caught in it": """
        try:
            raise ValueError
        finally:
            try:
                ask()
            except Exception:
                pass
    """,
    "except body that raises on in each of its ways": """
        try:
            raise ValueError
        except ValueError as error:
            ask()
            if error.args:
                raise RuntimeError("worse") from error
            raise
    """,
    "except body that ends in sys.exit": """
        import sys
        try:
            raise ValueError
        except Exception:
            ask()
            sys.exit(3)
    """,
    "under clauses for other exceptions": """
        import types
        classes, Two = types.SimpleNamespace(One=KeyError), (OSError, EOFError)
        def work():
            for _ in range(3):
                try:
                    try:
                        raise ValueError
                    finally:
                        ask()
                except (classes.One, IndexError, Two):
                    pass
                except KeyboardInterrupt:
                    return
        work()
    """,
    "under a clause that catches all and raises on": """
        def work():
            try:
                raise ValueError
            finally:
                ask()
        try:
            work()
        except:
            print("so it is")
            raise
    """,
    "with whose exit gives nothing": """
        class Slow:
            def __enter__(self): return self
            def __exit__(self, *_): ask()
        with Slow() as slow, open("/dev/null") as file:
            raise ValueError
    """,
    "under with blocks whose exits give nothing": """
        import threading
        class Quiet:
            def __init__(self, a, b=1): pass
            def __enter__(self): return self
            def __exit__(self, *_): return None
        lock, quiet = threading.Lock(), Quiet(0)
        def work(n):
            with Quiet(n, b=list(range(n))) as one, lock, quiet, open("/dev/null", "rb") as file:
                try:
                    raise ValueError
                finally:
                    ask()
        work(3)
    """,
    "with of a generator that only cleans up": """
        from contextlib import contextmanager
        @contextmanager
        def managed(name):
            try:
                yield name
            finally:
                ask()
        with managed("x") as x:
            raise ValueError
    """,
    "under a generator that only cleans up": """
        from contextlib import contextmanager
        @contextmanager
        def managed(name):
            try:
                yield name
            except OSError:
                pass
            finally:
                print(name)
        with managed("x") as x:
            try:
                raise ValueError
            finally:
                ask()
    """,
    "under torch's own": """
        import torch
        with torch.no_grad():
            try:
                raise ValueError
            finally:
                ask()
    """,
    "torch's record over main": """
        from torch.distributed.elastic.multiprocessing.errors import record
        @record
        def main():
            try:
                raise ValueError
            finally:
                ask()
        main()
    """,
    "generator in a loop": """
        def batches():
            try:
                yield 1
                raise ValueError
            finally:
                ask()
        for batch in batches():
            pass
    """,
    "another raised in a finally": """
        try:
            try:
                raise ValueError
            finally:
                raise OSError
        finally:
            ask()
    """,
    "group": """
        try:
            raise ExceptionGroup("two", [ValueError(), OSError()])
        finally:
            ask()
    """,
    "interrupt under except Exception": """
        try:
            try:
                raise KeyboardInterrupt
            finally:
                ask()
        except Exception:
            pass
    """,
    "run by runpy": """
        import runpy, tempfile, pathlib
        folder = tempfile.mkdtemp()
        path = pathlib.Path(folder, "inner.py")
        path.write_text("try:\\n    raise ValueError\\nfinally:\\n    ask()\\n")
        runpy.run_path(str(path), init_globals={"ask": ask})
    """,
}


@pytest.mark.parametrize("name", LEAVES)
def test_an_uncaught_exception_is_predicted_to_escape(name: str) -> None:
    answers = judged(LEAVES[name])
    assert answers, "the script never came to its cleanup"
    assert all(answers)


@pytest.mark.parametrize(("python", "on"), [("3.10.14", False), ("3.11.2", True), ("3.15.1", True), ("3.16.0", False)])
def test_the_analysis_is_off_on_an_untested_python(python: str, on: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zrun.watch.errors.unwinding.LIMITATION", rank_limitation(python))
    assert judged("try:\n    raise ValueError\nfinally:\n    ask()\n") == [on]


MAY_STAY = {
    "retry loop, in its except body": """
        for _ in range(3):
            try:
                raise OSError
            except OSError:
                ask()
    """,
    "retry loop that gives up the third time": """
        for n in range(3):
            try:
                raise OSError
            except OSError:
                ask()
                if n == 2:
                    raise
    """,
    "retry loop, in a finally under it": """
        def work():
            try:
                raise ConnectionError
            finally:
                ask()
        for _ in range(3):
            try:
                work()
            except OSError:
                pass
    """,
    "retry of anything": """
        def work():
            try:
                raise ValueError
            finally:
                ask()
        def retried(function, times):
            while times:
                try:
                    return function()
                except BaseException as error:
                    last = error
                    times -= 1
            raise last
        retried(work, 3)
    """,
    "a clause that nobody can read": """
        kinds = {"all": ValueError}
        try:
            try:
                raise ValueError
            finally:
                ask()
        except kinds["all"]:
            pass
    """,
    "a base class": """
        class Mine(ValueError): pass
        try:
            try:
                raise Mine
            finally:
                ask()
        except (OSError, ValueError):
            pass
    """,
    "suppress": """
        from contextlib import suppress
        with suppress(ValueError):
            try:
                raise ValueError
            finally:
                ask()
    """,
    "exit stack": """
        from contextlib import ExitStack, suppress
        with ExitStack() as stack:
            stack.enter_context(suppress(ValueError))
            stack.callback(ask)
            raise ValueError
    """,
    "exit that gives true": """
        class Deaf:
            def __enter__(self): return self
            def __exit__(self, *_):
                ask()
                return True
        with Deaf():
            raise ValueError
    """,
    "exit that gives what it was told": """
        class Told:
            def __init__(self, deaf): self.deaf = deaf
            def __enter__(self): return self
            def __exit__(self, *_):
                if self.deaf:
                    return self.deaf
                return False
        with Told(True):
            try:
                raise ValueError
            finally:
                ask()
    """,
    "generator that catches": """
        from contextlib import contextmanager
        @contextmanager
        def managed():
            try:
                yield
            except Exception:
                ask()
        with managed():
            raise ValueError
    """,
    "under a generator that catches": """
        from contextlib import contextmanager
        @contextmanager
        def managed():
            try:
                yield
            except Exception:
                pass
        with managed():
            try:
                raise ValueError
            finally:
                ask()
    """,
    "finally that returns": """
        def work():
            try:
                raise ValueError
            finally:
                ask()
                return 1
        work()
    """,
    "finally that goes on": """
        for _ in range(2):
            try:
                raise ValueError
            finally:
                ask()
                continue
    """,
    "except star": """
        try:
            try:
                raise ExceptionGroup("two", [ValueError(), OSError()])
            finally:
                ask()
        except* ValueError:
            pass
    """,
    "task of an event loop": """
        import asyncio
        async def work():
            try:
                raise ValueError
            finally:
                ask()
        asyncio.run(work())
    """,
    "hasattr": """
        class Lazy:
            @property
            def value(self):
                try:
                    raise AttributeError("value")
                finally:
                    ask()
        hasattr(Lazy(), "value")
    """,
    "property with a fallback": """
        class Lazy:
            @property
            def value(self):
                try:
                    raise AttributeError("value")
                finally:
                    ask()
            def __getattr__(self, name): return 1
        Lazy().value
    """,
    "lazy attribute that turns out to be missing": """
        class Lazy:
            def __getattr__(self, name):
                try:
                    return {}[name]
                except KeyError:
                    ask()
                    raise AttributeError(name) from None
        hasattr(Lazy(), "value")
    """,
    "iteration by index": """
        class Old:
            def __getitem__(self, index):
                try:
                    raise IndexError
                finally:
                    ask()
        for _ in Old(): pass
    """,
    "end of an iterator": """
        class New:
            def __iter__(self): return self
            def __next__(self):
                try:
                    raise StopIteration
                finally:
                    ask()
        for _ in New(): pass
    """,
    "destructor": """
        class Late:
            def __del__(self):
                try:
                    raise ValueError
                finally:
                    ask()
        late = Late()
        del late
    """,
    "training in an except body": """
        try:
            raise FileNotFoundError("no checkpoint yet")
        except FileNotFoundError:
            for step in range(3):
                ask()
    """,
    "another one that an outer clause is for, raised in an except body": """
        try:
            try:
                raise ValueError
            except ValueError as error:
                ask()
                raise OSError("again, please") from error
        except OSError:
            pass
    """,
}


@pytest.mark.filterwarnings("ignore:'(return|continue)' in a 'finally' block:SyntaxWarning")
@pytest.mark.parametrize("name", MAY_STAY)
def test_a_possibly_caught_exception_is_not_predicted_to_escape(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)  # what a destructor raises is nobody's
    answers = judged(MAY_STAY[name])
    assert answers, "the script never came to its cleanup"
    assert not any(answers)


def test_an_exception_in_an_except_clause_is_caught_wherever_that_is() -> None:
    found: list[unwinding.Outcome] = []
    try:
        int("x")
    except ValueError as error:
        found.append(unwinding.predict_outcome(error, threading.get_ident(), calls_the_script.__code__))
    assert found == [unwinding.Outcome.CAUGHT]


def test_a_finally_block_is_no_except_clause_even_if_the_exception_is_caught_later():
    found = []
    with contextlib.suppress(ValueError):
        try:
            int("x")
        finally:
            error = unwinding.in_flight(threading.get_ident())
            found.append(unwinding.predict_outcome(error, threading.get_ident(), calls_the_script.__code__))
    assert found == [unwinding.Outcome.OPEN]


def test_an_exception_outside_the_script_is_not_sure_to_leave_it() -> None:
    found: list[unwinding.Outcome] = []

    def divides() -> None:
        try:
            _ = 1 // len(found)
        finally:
            error = sys.exc_info()[1]
            assert error is not None
            found.append(unwinding.predict_outcome(error, threading.get_ident(), calls_the_script.__code__))

    with pytest.raises(ZeroDivisionError):
        divides()
    assert found == [unwinding.Outcome.OPEN]


@pytest.mark.parametrize("result", ["None", "False", "0", "''", "()", "True", "1", "-1", "'yes'", "1000"])
def test_an_exit_that_returns_a_constant_suppresses_only_if_that_is_true(result):
    function = eval(f"lambda: {result}")
    assert always_returns_false(function.__code__) is not bool(function())


@pytest.mark.parametrize("clause", ["colorsys.Missing", "Error"])
def test_a_clause_for_a_lazily_imported_class_may_catch_and_is_not_imported(clause, monkeypatch):
    for module in ("colorsys", "wave"):
        monkeypatch.delitem(sys.modules, module, raising=False)
    text = f"""
    import sys
    lazy import colorsys
    lazy from wave import Error
    def work():
        try:
            try:
                raise ValueError
            finally:
                ask()
                loaded.extend({{"colorsys", "wave"}} & sys.modules.keys())
        except {clause}:
            pass
    work()
    """
    loaded = []
    assert judged(text, loaded=loaded) == [False]
    assert loaded == []


def test_the_exception_table_is_read_as_python_reads_it() -> None:
    def guarded() -> None:
        try:
            print(1)
        finally:
            print(2)

    function = disassemble(guarded.__code__)
    first = function.handlers[0]
    assert function.instructions[function.index_from(first.target)].opname == "PUSH_EXC_INFO"
    assert function.handler_of(first.start) == function.handler_of(first.end - 2) == first.target
    assert function.handler_of(first.end) != first.target
    assert function.handler_of(len(guarded.__code__.co_code)) is None


def test_the_analysis_leaves_no_cycle_that_would_keep_the_scripts_variables():
    text = """
    import gc, weakref
    class Model: pass
    def train(model, clean_up):
        try:
            raise ValueError
        except ValueError as error:
            ask()
            clean_up()
            raise
    gc.disable()
    try:
        model = Model()
        left = weakref.ref(model)
        try:
            train(model, dict)
        except ValueError:
            del model
        freed.append(left() is None)
    finally:
        gc.enable()
    """
    freed = []
    judged(text, freed=freed)
    assert freed == [True]
