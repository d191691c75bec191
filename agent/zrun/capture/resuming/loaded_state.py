"""Applies a state that has been loaded to the restarted script, and checks the result.

The models and optimizers have their saved values by then. The script's other objects are described by a *graph*, whose
roots are *scopes*: the variables of one frame, module or class. A RefusalError says that the resume cannot be exact.
"""

import importlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, NoReturn

from zrun.capture.refusal import RefusalError, refuse_value
from zrun.capture.saving import surroundings
from zrun.capture.saving.captured_loop import CapturedLoop
from zrun.capture.saving.components import LoopComponents, names_by_id
from zrun.capture.saving.loop_state import Facts, digest_sources
from zrun.capture.script import frames, passes
from zrun.capture.script.frames import Scope
from zrun.capture.script.passes import Passes
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.comparison import GraphComparison
from zrun.capture.variables.graph import Graph, is_left
from zrun.capture.variables.restoring.restorer import GraphRestorer
from zrun.capture.variables.views.viewer import Viewer
from zrun.core import lazy_imports
from zrun.state.attributes.attribute_values import find_class
from zrun.state.audit.exemptions import Exemptions
from zrun.state.components import rng


class LoadedState:
    """Holds the saved values while the restarted script runs up to the step at which it was saved.

    On the way, the script repeats the *prologue*: the code between the start of the epoch and the step loop. That may
    overwrite what has been restored. So reentry.py calls `restore_variables` several times, and `undo_prologue` and
    `compare` once the script has arrived. `release` then frees the copies.

    Args:
        loop: The script's training loop, with the values that were read from the save.
        components: The models and optimizers.
        followed: The script's passes over DataLoaders.
        refuse: Ends the attempt.

    """

    def __init__(
        self,
        loop: CapturedLoop,
        components: LoopComponents,
        followed: Passes,
        refuse: Callable[[RefusalError], NoReturn],
    ) -> None:
        self.refuse = refuse
        self._loop_state = loop.state
        self._script_code = loop.nest.own
        """Tells the script's code from that of libraries."""
        self._components = components
        self._passes = followed

        self.rng_states = rng.capture()
        """The states of the global random generators, as they were loaded."""
        self._weights = components.record_loaded_state()
        """Checksums of the weights and copies of the buffers, to notice or undo what the prologue does."""
        if not loop.state.loaded_state:
            raise RefusalError("the state has no variables")
        self._saved_values = loop.state.loaded_state

        self.graph, facts = Graph.from_state_dict(self._saved_values["graph"])
        # Leave out the variables that the job lists in `checkpoint.transient`.
        self.graph.exempt(Exemptions().covers)
        self.facts = Facts(**facts)
        """What was saved beside the graph, such as the position of each loop."""
        self.changed = set(self.facts.changed)
        """The paths of the values that training had changed before the save."""

        # A module that the script imports inside its loop is not loaded yet, but its variables must be restored.
        for name in self.graph.modules:
            with suppress(ImportError):
                importlib.import_module(name)

        source_digests = digest_sources(self._loop_state.history)
        self.edited_files = [file for file, digest in self.facts.sources.items() if source_digests.get(file) != digest]
        self.was_edited = bool(self.edited_files)

    def scopes_of_classes(self) -> list[Scope]:
        """Return the class variables of the saved classes that exist in this process."""
        classes = (find_class(*name) for name in self.graph.classes.values())
        return [frames.scope_of_class(kind) for kind in classes if kind is not None]

    def restore_variables(self, scopes: list[Scope], *, moves_iterators: bool = False) -> GraphRestorer:
        """Put the saved variables back, and return the restorer, which knows the live object for each saved one.

        Iterators get their saved positions only with `moves_iterators`, which is set once the loops have arrived.
        """
        # The graph refers to modules, optimizers and their tensors by name, because those are saved separately.
        named_components = self._components.saved_objects_by_name()
        restorer = GraphRestorer(
            self, Viewer(self._script_code, names_by_id(named_components)), named_components, final=moves_iterators
        )
        restorer.restore([self._with_lazy_imports(scope) for scope in scopes])
        return restorer

    def _with_lazy_imports(self, scope: Scope) -> Scope:
        """Run those of a scope's lazy imports that the script had used before the save, as in a skipped iteration."""
        index = self.graph.scopes.get(scope.name)
        saved = {} if index is None else self.graph.nodes[index].get("members", {})
        imported = {}
        for name, value in scope.variables.items():
            if lazy_imports.is_placeholder(value) and name in saved and not is_left(saved[name]):
                with suppress(ImportError):
                    imported[name] = value.resolve()
        if not imported:
            return scope
        scope.assign(imported)
        return replace(scope, variables={**scope.variables, **imported})

    def restore_idle_loaders(self, restorer: GraphRestorer) -> None:
        """Restore the DataLoaders that had no pass under way at the save."""
        idle = self._saved_values["idle"]
        # Each name is the index of the loader's node in the graph, as a string such as "17".
        loaders = {name: restorer.value_of(int(name)) for name in idle["named"]}
        self._passes.restore_idle(idle, {name: loader for name, loader in loaders.items() if loader is not MISSING})

    def undo_prologue(self) -> None:
        """Undo what the prologue has done to the models' buffers and the random generators."""
        self._components.undo_prologue(self._weights)
        rng.apply(self.rng_states)

    def compare(self, scopes: list[Scope]) -> None:
        """Raise RefusalError if the variables, torch's global settings or the environment differ from the saved."""
        component_names = names_by_id(self._components.saved_objects_by_name())
        comparison = GraphComparison(self.graph, self._script_code, component_names, was_edited=self.was_edited)
        if differences := comparison.compare(scopes):
            path, problem = differences[0]
            others = f", and {len(differences) - 1} more differ" if differences[1:] else ""
            raise refuse_value(path, problem + others)
        live_surroundings = self._loop_state.describe_surroundings()
        if (name := surroundings.first_difference(self.facts.surroundings, live_surroundings)) is not None:
            raise RefusalError(f"{name} is not as it was")

    def continue_history(self) -> None:
        """Carry over which values the earlier attempts have changed, so that later saves count them as changed too."""
        history = self._loop_state.history
        history.changed_paths = set(self.changed)
        history.large_value_digests.changed = set(self.facts.changed_large)
        self._loop_state.read_checkpoint = self.facts.read_checkpoint

    def release(self) -> None:
        """Free the memory of the saved copies."""
        self.graph = Graph()
        self._saved_values = {}
        self._loop_state.loaded_state = None
        self._weights.buffers.clear()

    # Callbacks for GraphRestorer

    def is_reading(self, value: Any, name: str) -> bool:
        """Return whether the variable `name` holds a clock reading of this process, as after `start = time.time()`."""
        return self._loop_state.history.clocks.clock_of(value, object, name) is not None

    def pass_state(self, number: int) -> Mapping[str, Any]:
        """Return the position of one of the passes over DataLoaders that were under way at the save."""
        state: Mapping[str, Any] = self._saved_values["passes"][number]
        return state

    def restore_pass(self, number: int, iterator: Any, loader: Any) -> Any:
        """Return an iterator that continues the saved pass `number`. A pass is restored only once.

        `iterator` is the one that the restarted script has in its place, or MISSING if it has none yet.
        """
        loop_pass = None if iterator is MISSING else passes.pass_of(iterator)
        if loop_pass is not None and loop_pass.saved_pass_index == number:
            return iterator
        existing = None if iterator is MISSING else iterator
        # With `serves`, the iterator would first yield placeholders for the batches that were read before the save.
        return self._passes.restore(number, self.pass_state(number), existing, loader, serves=False)
