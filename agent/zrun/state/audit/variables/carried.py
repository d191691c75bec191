"""Decides whether a number or a single tensor is training state, which its value cannot show.

It is state if the loop carries it from step to step without ever resetting it, and if the training depends on it: it
flows into the loss or into an optimizer's settings, or the script compares other values with it, as with a best score.
"""

from zrun.state.audit.variables.assignments import FROM_OLD_VALUE, Assignment, Form, source_of
from zrun.state.audit.variables.scopes import MODULE
from zrun.state.audit.variables.uses import TRAINING, Symbol
from zrun.state.audit.variables.walk import VariableWalk
from zrun.state.data.walker import Found


def is_carried_state(walk: VariableWalk, entry: Found) -> bool:
    writes = [write for write in walk.writes_in_training(entry) if write.function != "load_state_dict"]
    replacements = [write for write in writes if not _keeps_old_value(walk, write)]
    # After a queue has moved its old values, it overwrites only the room that this has made.
    shifts = [write for write in writes if write.form is Form.SHIFT]
    replacements = [
        write
        for write in replacements
        if not (write.is_in_place and any(shift.always_precedes(write) for shift in shifts))
    ]
    is_reset = any(write.form is not Form.OTHER or not write.tests_old_value for write in replacements)
    if not writes or is_reset or walk.has_new_holder(entry):
        return False

    uses = Uses(walk, entry)
    if uses.is_copied_to_run_state():
        return False
    # An integer that is only compared says when something is due, as in `if step - last_logged > interval`.
    if uses.is_compared() and type(entry.value) is not int:
        return True
    # Without any update, it is a cache that the script fills on demand.
    return len(replacements) < len(writes) and uses.reaches_training()


def _keeps_old_value(walk: VariableWalk, write: Assignment) -> bool:
    if write.form is not Form.PART:
        return write.form in FROM_OLD_VALUE or write.form is Form.SHIFT
    # A loop within a step may write all the parts, as that of a rollout does.
    scope = walk.running_scope(write)
    return not write.loops or (scope is not None and scope.line in write.loops[-1])


def symbol_of(entry: Found) -> Symbol:
    return Symbol("" if entry.context.function == MODULE else entry.context.function, entry.path)


class Uses:
    """The uses of one value, in the files that run the loop and in those of its holder's class."""

    def __init__(self, walk: VariableWalk, entry: Found) -> None:
        self._walk = walk
        self._holder = entry.holder
        owner = entry.holder.value if entry.holder else None
        self._files = [source_of(file).uses for file in walk.files_of(owner)]
        self._classes = {base.__name__ for base in walk.own_classes(owner)}
        self._scope = symbol_of(entry).scope
        self._symbols = {symbol_of(entry)}
        self._symbols |= {Symbol(name, f"self.{entry.key}") for name in self._classes}

    def is_compared(self) -> bool:
        return any(self._symbols & file.compared for file in self._files)

    def is_copied_to_run_state(self) -> bool:
        items = tuple(f".state[{key}]" for key in self._walk.run_state)
        return any(target.path.endswith(items) for symbol in self._symbols for target in self._targets(symbol))

    def find_rivals(self) -> set[Symbol]:
        """Return what this value is both compared with and replaced by, as a best score is by the latest one."""
        pairs = [(file, symbol) for file in self._files for symbol in self._symbols]
        opponents = {other for file, symbol in pairs for other in file.opponents.get(symbol, ())}
        copied = {other for file, symbol in pairs for other in file.copied_from.get(symbol, ())}
        return {rival for rival in opponents & copied if not self._is_duration(rival)}

    def _is_duration(self, symbol: Symbol) -> bool:
        """Whether it is computed with the module `time`. Such a number schedules saves, and is no score."""
        return any(origin.path == "time" for file in self._files for origin in file.computed_from.get(symbol, ()))

    def is_higher_better(self, replacements: list[Assignment]) -> bool | None:
        """Whether the script replaces this score where it is the lower side of a comparison. None if unclear."""
        rivals = self.find_rivals()
        answers = set()
        for replacement in replacements:
            for lines, lower, higher in source_of(replacement.file).uses.orderings:
                if replacement.line in lines and (lower | higher) & rivals and (lower ^ higher) & self._symbols:
                    answers.add(bool(lower & self._symbols))
        return answers.pop() if len(answers) == 1 else None

    def is_computed_from_itself(self) -> bool:
        """Whether arithmetic on this value is stored in it again, also by way of another variable."""
        return any(
            not self._symbols.isdisjoint(file.computed_from.get(result, ()))
            for file in self._files
            for symbol in self._symbols
            for result in (symbol, *file.copied_from.get(symbol, ()))
        )

    def decides_running_line(self) -> bool:
        """Whether one of the running functions is under a condition that depends on this value."""
        reached = self.follow()
        return any(
            scope.line in lines and not tested.isdisjoint(reached)
            for scope in self._walk.scopes
            for lines, tested in source_of(scope.file).uses.conditions
        )

    def reaches_training(self) -> bool:
        return TRAINING in self.follow()

    def follow(self) -> set[Symbol]:
        """Return all that this value flows into, and its own symbols."""
        reached = set(self._symbols)
        waiting = list(reached)
        while waiting:
            targets = self._targets(waiting.pop()) - reached
            reached |= targets
            waiting += targets
        return reached

    def _targets(self, symbol: Symbol) -> set[Symbol]:
        targets = {target for file in self._files for target in file.flows.get(symbol, ())}
        if self._holder is not None and symbol.scope in self._classes:
            # What the class calls `self.read`, the loop calls `queue.read`.
            member = symbol.path.removeprefix("self").removesuffix(".__call__")
            targets.add(Symbol(self._scope, self._holder.path + member))
        return targets
