"""The condition around a script's explicit exit."""

import runpy

import pytest

from zrun.watch.errors import exit_condition


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("if loss > 1:\n  print(loss)\n  sys.exit(1)", "`if loss > 1` (train.py:2)"),
        ("if (loss\n > 1): raise SystemExit", "`if loss > 1` (train.py:2)"),
        ("if loss < 1:\n  pass\nelse:\n  sys.exit(1)", "the `else` of `if loss < 1` (train.py:2)"),
        ("if loss < 1:\n  pass\nelif loss:\n  sys.exit(1)", "`if loss` (train.py:4)"),
        ("if loss:\n  if sys:\n    sys.exit(1)", "`if sys` (train.py:3), inside `if loss` (train.py:2)"),
        ("def die():\n  sys.exit(1)\nif loss:\n  die()", "`if loss` (train.py:4)"),
        ('if __name__ == "__main__":\n  sys.exit(1)', ""),
        ("if loss:\n  pass\nsys.exit(1)", ""),
        ("if loss:\n  pathlib.Path(__file__).write_text('(')\n  sys.exit(1)", ""),
    ],
)
def test_the_enclosing_conditions_are_named(tmp_path, monkeypatch, source, expected):
    monkeypatch.chdir(tmp_path)
    (script := tmp_path / "train.py").write_text(f"import pathlib, sys; loss = 2\n{source}\n")
    with pytest.raises(SystemExit) as caught:
        runpy.run_path(str(script), run_name="__main__")
    assert exit_condition.describe(caught.value) == expected
