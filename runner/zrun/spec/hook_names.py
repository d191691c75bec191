"""The type of `disable_hooks`: names from the hook table, as a list or separated by commas."""

from typing import Any, Final

from zrun.core.hooks import table
from zrun.spec.kinds import Kind, ListOf, ScalarKind, suggest_closest
from zrun.spec.nodes import Node, Scalar
from zrun.spec.problem import Problems, Wrong, quoted

_EXPECTS: Final = "all, gpu, or names that `zrun doctor --hooks` lists"


def _name(text: str) -> str:
    names = table.names()
    if text in names or text in table.RETIRED:
        return text
    # `torch.save` and `Trainer.train` are known by the module that defines them.
    first, last = text.partition(".")[0], text.rpartition(".")[2]
    longer = [name for name in names if name.endswith(f".{last}") and first in name.split(".")]
    hint = f"did you mean {longer[0]}?" if longer else suggest_closest(text, names)
    raise Wrong(f"{quoted(text)} is not the name of a hook or a feature", hint)


class HookNames(Kind):
    expects = _EXPECTS
    _list = ListOf(ScalarKind(_EXPECTS, _name, {"type": "string"}), _EXPECTS)
    _line = ScalarKind(_EXPECTS, lambda text: [_name(word.strip()) for word in text.split(",")], {"type": "string"})

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        kind = self._line if isinstance(node, Scalar) and not node.empty else self._list
        return kind.read(node, path, problems)

    def show(self, value: Any) -> Any:
        return list(value)

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [self._line.schema(), self._list.schema()]}
