"""Leads a restarted script back to the saved *pass*, or iteration, of each loop, and restores the state on the way.

The script runs from its first line, with its loops edited to call a Reentry's hooks (rewriting.py). For a state that
was taken in epoch 2 at batch 40, the edited script acts like this:

    enter(0)                                         loads the state
    for epoch in over(0, range(9)):
        if skips(0): continue                        true for epochs 0 and 1
        lr *= 0.5                                    the *prologue* runs again
        enter(1)                                     restores the variables, and so `lr`
        for i, batch in over(1, enumerate(loader)):
            if skips(1): continue                    true until `i` is 40, and then calls `_finish`
            ...
        leave(1)
    leave(0)

`_finish` restores all variables, and compares them with the saved ones. If the resume cannot be exact, it is *refused*
with a RefusalError, and the next attempt leaves the resume to the script.

    nest       the *step loop*, which takes the training steps, and the loops around it
    header     the expression after `in`; its *layers* are the nested iterables, here the enumerate and the loader
    feeders    the generators and iterator objects from which the step loop's header draws
    mark       what identifies a pass: the integers among the loop's targets, and a digest of all targets
    graph      the saved form of the script's variables; the *facts* are saved beside it, and include the marks
    LoopPass   one whole run through a DataLoader. A restored one *serves* stand-ins for the batches that were read
               before, so that `enumerate` counts them, and is *in place* once it has served them all
"""

import ast
import importlib
import re
import sys
from collections.abc import Iterable, Mapping, Sequence, Sized
from contextlib import suppress
from types import FrameType
from typing import Any, Final, NoReturn, Protocol

from zrun.capture.refusal import RefusalError, refuse_value
from zrun.capture.resuming.changed_files import ChangedFiles
from zrun.capture.resuming.files import PrologueFiles
from zrun.capture.saving import surroundings
from zrun.capture.saving.components import Loaded, LoopComponents, follow, names_by_id
from zrun.capture.saving.logs import Logs
from zrun.capture.saving.loop_state import (
    Facts,
    LoopState,
    Mark,
    digest_of_item,
    digest_sources,
    mark_of,
    scope_of_loaders,
)
from zrun.capture.saving.plan import LoopPlan
from zrun.capture.script import frames, headers, passes
from zrun.capture.script.frames import Scope
from zrun.capture.script.nest import Nest
from zrun.capture.script.passes import LoopPass, Passes
from zrun.capture.script.tracer import Feeders, trace_feeders
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.comparison import GraphComparison
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.restoring import GraphRestorer
from zrun.capture.variables.views import Kind, Viewer
from zrun.core.strings.formatting import format_list
from zrun.formats.step_records import Part
from zrun.restart import sources
from zrun.restart.script_saves.tracker import Tracker
from zrun.state.attributes.attribute_values import find_class
from zrun.state.audit.exemptions import Exemptions
from zrun.state.components import rng
from zrun.watch.rank.context import RankContext

_SPARE_PASSES: Final = 1000
_PASSES_PER_STEP: Final = 256
"""A loop that skips more than these allow will never come to its saved pass."""
_SETTINGS_CLASSES: Final = ("Namespace", "Config", "Arguments", "Args", "Dataset")
_SETTINGS_NAMES: Final = re.compile(r"[._](args|cfg|conf|config|hparams|options|settings|defaults|data|dataset)[.\[]")


class ReentryHost(Protocol):
    """What a Reentry needs from the Capture. The methods other than `refuse` are collective."""

    rank: RankContext
    tracker: Tracker
    passes: Passes
    logs: Logs
    files: ChangedFiles

    def choose_state(self, plan: LoopPlan) -> Mapping[str, Any] | None:
        """Return the values of the state to resume from, or None if the script is to run on without one."""

    def on_all_ranks(self, own: bool) -> bool:
        """Return whether `own` is true on every rank."""

    def settle(self, differences: Mapping[Part, str]) -> bool:
        """Refuse the resume or report a risk if any rank has differences. Return whether none has."""

    def load(self, models: list[Any], optimizers: list[Any]) -> LoopComponents:
        """Load the chosen state into the script's models and optimizers."""

    def resumed(self, frame: FrameType, feeders: Feeders, *, is_exact: bool) -> None:
        """Begin to save again, now that the script is at the top of the saved pass."""

    def refuse(self, refusal: RefusalError) -> NoReturn:
        """End the attempt, so that the next one leaves the resume to the script."""


class Reentry:
    """One resume. The edited loops call its hooks with their level, which is 0 for the outermost, and their frame.

    It deals with one level at a time, from the outermost. The state is loaded at the first `enter` at which the models
    exist, and the variables are put back before each inner header is evaluated, and once more at the end.
    """

    def __init__(self, host: ReentryHost, plan: LoopPlan, nest: Nest, state: LoopState) -> None:
        self.is_over = False
        self.graph = Graph()
        self.changed: set[str] = set()
        """The paths of the values that training had changed before the save."""
        self.was_edited = False

        self._host = host
        self._plan = plan
        self._nest = nest
        self._state = state
        self._prologue_files = PrologueFiles(host.tracker, host.refuse)

        self._frame_ids: list[int] = []
        """The id of the frame of each level that has been entered."""
        self._level = 0
        """The level of the loop that is skipping now, or is the next to be entered."""

        self._saved: Mapping[str, Any] = {}
        """The values stored with the chosen state, such as its "step" and "position"."""
        self._facts: Facts | None = None
        """None until the state has been loaded, like `_components` and `_loaded`."""
        self._components: LoopComponents | None = None
        self._loaded: Loaded | None = None
        """Checksums of the loaded weights and copies of the buffers, to notice or undo what the prologue does."""
        self._generators: dict[str, Any] = {}
        """The states of the global random generators, as they were loaded."""
        self._edited_files: list[str] = []
        """The script's files that have been edited since the save."""
        self._has_restored_variables = False
        self._script_loaded_checkpoint = False

        self._layers: list[Any] = []
        """The iterables of the current loop's header. See `headers.layers_of`."""
        self._all_layers: list[tuple[int, Any]] = []
        """The layers of all headers so far, each with its level."""
        self._skipped = 0
        self._feeders: Feeders | None = None
        self._feeding: list[LoopPass] = []
        """The restored passes from which the step loop's header reads."""
        self._passes_of_set_up: list[LoopPass] = []
        self._spans_epochs = False
        """The step loop's header reads from a pass that the set-up has begun."""

        self._differences: dict[Part, str] = {}
        """Why the resume is not exact, for each part of the state that differs."""
        self._risks_at_load = 0
        """How many resume risks the rank had reported when the state was loaded."""

    @property
    def has_begun(self) -> bool:
        return bool(self._frame_ids)

    @property
    def _is_innermost(self) -> bool:
        return self._level == len(self._nest.levels) - 1

    def _is_current(self, level: int, frame: FrameType) -> bool:
        """Whether the call comes from the loop that is skipping. Raises RefusalError if one has run past its pass."""
        if self.is_over or self._frame_ids[level : level + 1] != [id(frame)]:
            return False
        if level < self._level:
            place = self._nest.levels[self._level].place
            raise RefusalError(f"the start of the epoch runs again, and does not lead to the loop at {place}")
        return True

    # The hooks

    def enter(self, level: int, frame: FrameType) -> None:
        """Prepare a loop, just before its header is evaluated."""
        is_next = not self.is_over and level == self._level == len(self._frame_ids)
        if not is_next or not self._nest.is_entered_at(level, self._nest.own.frames(frame)):
            return
        if level == 0 and not self._choose():
            return

        self._frame_ids.append(id(frame))
        self._skipped = 0
        if self._facts is None:
            self._load(frame, is_last_chance=level > 0 or self._is_innermost)
        # An outermost `for` header must see the set-up's values, so there `over` restores the variables after it.
        if level > 0 or isinstance(self._nest.levels[level].loop, ast.While):
            self._restore_variables(frame)

    def over(self, level: int, frame: FrameType, iterable: Iterable[Any]) -> Iterable[Any]:
        """Return what the loop is to iterate over."""
        if not self._is_current(level, frame):
            return iterable
        if level == 0:  # its header has seen what it saw in the first attempt
            iterable = self._including_saved_pass(iterable)
            self._restore_variables(frame)

        self._layers = headers.layers_of(iterable)
        self._all_layers += [(level, layer) for layer in self._layers]
        if (hidden := headers.hidden_position(self._layers)) is not None:
            raise RefusalError(f"the loop at {self._place} uses {hidden}, whose position cannot be seen")
        if self._is_innermost:
            self._host.passes.before_read = self._before_read
            self._trace(frame)
        return iterable

    def awaits(self, level: int, frame: FrameType) -> bool:
        """Return whether a `while` loop must enter its body, whatever its own test says."""
        return self._is_current(level, frame)

    def skips(self, level: int, frame: FrameType) -> bool:
        """Return whether the loop is to skip this pass. At the saved pass, go on to the next level."""
        if not self._is_current(level, frame):
            return False
        # The header has produced its item, so the trace that `_trace` began is over.
        if self._feeders is not None:
            sys.settrace(None)
        if isinstance(self._nest.levels[level].loop, ast.For) and not self._is_saved_pass(frame):
            self._skip(frame)
            return True
        if self._is_innermost:
            self._finish(frame)
        else:
            self._restore_variables(frame)
        self._level += 1
        return False

    def leave(self, level: int, frame: FrameType) -> None:
        """Refuse the resume if a loop ends while it is still skipping."""
        if not self._is_current(level, frame):
            return
        if level == 0 and self._script_loaded_checkpoint:
            raise RefusalError("the script has loaded a checkpoint of its own that is newer", lasting=False)
        raise RefusalError(f"the loop at {self._place} has ended before it came to the saved pass")

    # Loading

    @property
    def _place(self) -> str:
        return self._nest.levels[self._level].place

    def _choose(self) -> bool:
        """End the set-up, and choose the state to resume from. Return whether there is one."""
        self._host.on_all_ranks(True)  # a barrier: the next call moves earlier output back, which no set-up may see
        self._host.tracker.set_up_passed()
        self._host.files.set_up_ended()
        self._passes_of_set_up = self._host.passes.under_way()
        with self._host.tracker.paused():
            self._script_loaded_checkpoint = self._host.tracker.resumption.has_resumed()
        saved = self._host.choose_state(self._plan)
        self.is_over = saved is None
        self._saved = saved or {}
        return not self.is_over

    def _load(self, frame: FrameType, *, is_last_chance: bool) -> None:
        """Load the state, unless some rank has yet to create a model or an optimizer."""
        own = self._nest.own
        scopes = self._nest.scopes(frame, only_live=False)
        routes = [*self._plan.models, *self._plan.optimizers]
        # A route is the way from a variable to a model or optimizer, such as ["main", "trainer", "model"].
        objects = [follow(own, scopes, route) for route in routes]
        lacking = [route for route, target in zip(routes, objects, strict=True) if target is MISSING or target is None]
        if lacking and is_last_chance:
            raise RefusalError(f"{'.'.join(map(str, lacking[0]))} does not exist before the loop at {self._place}")
        if not self._host.on_all_ranks(not lacking):
            return

        model_count = len(self._plan.models)
        self._components = self._host.load(objects[:model_count], objects[model_count:])
        self._generators = rng.capture()
        self._loaded = self._components.remember()
        if not self._state.loaded:
            raise RefusalError("the state has no variables")

        self.graph, facts = Graph.from_state_dict(self._state.loaded["graph"])
        self.graph.exempt(Exemptions().covers)
        self._facts = Facts(**facts)
        self.changed = set(self._facts.changed)
        for name in self.graph.modules:  # the loop may have imported it
            with suppress(ImportError):
                importlib.import_module(name)

        source_digests = digest_sources(self._state.history)
        self._edited_files = [
            file for file, digest in self._facts.sources.items() if source_digests.get(file) != digest
        ]
        self.was_edited = bool(self._edited_files)
        self._risks_at_load = self._host.rank.count_risks()
        self._prologue_files.begin()

    # Finding the saved pass

    def _mark(self) -> Mark:
        """Return the mark of the current loop's saved pass. The outermost one is known before the state is loaded."""
        mark: Mark = self._saved["position"]["outermost"][0] if self._facts is None else self._facts.marks[self._level]
        return mark

    def _including_saved_pass(self, iterable: Iterable[Any]) -> Iterable[Any]:
        """Extend the outermost loop's range back to the saved pass, if necessary.

        A script that has loaded a newer checkpoint of its own begins its range after the saved pass.
        """
        integers, _ = self._mark()
        if not self._script_loaded_checkpoint or type(iterable) is not range or len(integers) != 1:
            return iterable
        is_later = iterable.step == 1 and integers[0] < iterable.start
        return range(integers[0], iterable.stop) if is_later else iterable

    def _trace(self, frame: FrameType) -> None:
        """Collect the feeders while the step loop's header produces its next item. `skips` ends the trace."""
        if sys.gettrace() is not None:
            raise RefusalError("a debugger or another trace function is active", lasting=False)
        self._feeders = trace_feeders(frame)

    def _skip(self, frame: FrameType) -> None:
        self._skipped += 1
        self._host.rank.progressed()
        if self._skipped > _SPARE_PASSES + _PASSES_PER_STEP * self._saved["step"]:
            raise RefusalError(f"the loop at {self._place} does not come to its saved pass")
        if self._is_innermost:
            self._trace(frame)

    def _before_read(self, iterator: Any, loop_pass: LoopPass) -> None:
        """Have each pass from which the header reads continue a saved one, in the same order."""
        assert self._facts is not None
        if loop_pass in self._feeding or len(self._feeding) >= len(self._facts.feeding):
            return
        self._spans_epochs |= loop_pass in self._passes_of_set_up
        number = self._facts.feeding[len(self._feeding)]
        try:
            self._host.passes.restore(number, self._pass_state(number), iterator, loop_pass.loader, serves=True)
        except RefusalError as refusal:  # the script's generators must not see it
            self._host.refuse(refusal)
        restored = passes.pass_of(iterator)
        assert restored is not None
        self._feeding.append(restored)

    def _pass_state(self, number: int) -> Mapping[str, Any]:
        assert self._state.loaded is not None
        state: Mapping[str, Any] = self._state.loaded["passes"][number]
        return state

    def _is_saved_pass(self, frame: FrameType) -> bool:
        """Return whether the current loop has come to its saved pass. Raises RefusalError.

        The first row that fits says how the pass is recognized:

            the header                  example              the saved pass has
            numbers its items           enumerate(loader)    the saved integers among the loop's targets
            reads from DataLoaders      prefetch(loader)     all of its LoopPasses in place
            is anything else            ["warm", "main"]     the saved item, and the feeders' saved counters

        Whatever was not needed to recognize the pass is then checked.
        """
        integers, digest = mark_of(self._nest.levels[self._level], frame)
        saved_integers, saved_digest = self._mark()
        facts = self._facts if self._is_innermost else None
        saved_feeding = [] if facts is None else facts.feeding
        # The counters are the integer variables of the feeders' generators, as (position, numbers) for each.
        saved_counters = [] if facts is None else facts.counters
        counters_agree = self._feeders is None or self._feeders.counters() == saved_counters
        is_in_place = all(loop_pass.is_in_place for loop_pass in self._feeding)

        if headers.is_counted(self._layers):
            if integers != saved_integers:
                return False
        elif saved_feeding:
            # A pass that spans epochs has more batches to serve than this epoch takes, so only the counters can tell.
            is_told_by_counters = (
                self._spans_epochs and counters_agree and any(numbers for _, numbers in saved_counters)
            )
            if len(self._feeding) < len(saved_feeding) or not (is_in_place or is_told_by_counters):
                return False
        elif digest == saved_digest and counters_agree:
            self._check_unique()
        else:
            return False

        # Unless the passes are in place, the item is a stand-in. The loop's variables get the saved one in any case.
        has_other_item = is_in_place and digest != saved_digest
        if len(self._feeding) < len(saved_feeding) or not counters_agree or (has_other_item and not self._is_innermost):
            raise RefusalError(f"the loop at {self._place} does not give the same items again")
        if has_other_item:
            self._differences[Part.SAMPLES] = f"the loop at {self._place} gives other items than before"
        return True

    def _check_unique(self) -> None:
        """Raise RefusalError unless the current item identifies its pass.

        In `for size in [8, 16, 8]`, the skipping would stop at the first 8 although the last was saved. So the item
        must occur only once in a plain sequence, or come from a feeder, whose variables tell its items apart.

        A feeder is not trusted if nothing was skipped: no state is taken in a loop's first pass, so a match there shows
        that the passes look alike.
        """
        source = self._layers[-1]
        if self._skipped and self._feeders is not None and self._feeders.scopes():
            return
        has_only_progress_bars = all(type(layer).__module__.startswith("tqdm") for layer in self._layers[:-1])
        has_known_type = type(source).__module__ in {"builtins", "collections", "torch", "numpy"}
        is_sequence = has_known_type and isinstance(source, Sized)
        if has_only_progress_bars and is_sequence:
            digests = [digest_of_item(item) for item in source]
            if digests.count(digests[self._skipped]) == 1:
                return
        raise RefusalError(f"nothing tells the passes of the loop at {self._place} apart; use enumerate()")

    # Restoring

    def _scopes(self, frame: FrameType) -> list[Scope]:
        scopes = [*self._nest.scopes(frame, only_live=False), *scope_of_loaders(self._feeding)]
        classes = (find_class(*name) for name in self.graph.classes.values())
        scopes += [frames.scope_of_class(kind) for kind in classes if kind is not None]
        return scopes + (self._feeders.scopes() if self._feeders is not None else [])

    def _restore_variables(self, frame: FrameType, *, final: bool = False) -> GraphRestorer | None:
        """Put the saved variables back, if the state has been loaded. Only a `final` call moves iterators."""
        if self._components is None:
            return None
        held = self._components.held()
        restorer = GraphRestorer(self, Viewer(self._nest.own, names_by_id(held)), held, final=final)
        restorer.restore(self._scopes(frame))
        if not self._has_restored_variables:
            self._has_restored_variables = True
            self._check_set_up(frame, restorer.overridden)
        return restorer

    def _check_set_up(self, frame: FrameType, overridden: Sequence[tuple[Node, str]]) -> None:
        """Name the settings that the set-up has given other values than before, and that now have the saved ones.

        Raises RefusalError if the outermost header uses such a setting, because it has been evaluated already.
        """
        assert self._facts is not None
        # The loops assign the `late` variables themselves, so those are no settings.
        late = {f"{scope.name}.{name}" for scope in self._nest.scopes(frame, only_live=False) for name in scope.late}
        paths = [path for holder, path in overridden if _is_setting(holder, path) and path not in late]

        # If the set-up loads a checkpoint, any value that training changes may have come from there.
        if (header := self._nest.headers.get(0)) is not None:
            read_checkpoint = self._facts.read_checkpoint or self._script_loaded_checkpoint
            for path in [*paths, *(self.changed if read_checkpoint else ())]:
                # The last part of the path: "epochs" for `main.config[epochs]`.
                name = path.replace("[", ".").rstrip("]").rpartition(".")[2]
                if name in header.variables or name in header.attributes:
                    place = self._nest.levels[0].place
                    raise RefusalError(f"the set-up has changed {path}, which the loop at {place} uses", lasting=False)

        hint = "To leave one to the script, name it in checkpoint.transient"
        if paths and self._host.rank.rank == 0:
            names = format_list(paths, 8)
            self._host.rank.warn(f"the resume gives {names} their saved values, and not those of the set-up. {hint}")
        if (self._edited_files or sources.was_edited()) and self._host.rank.rank == 0:
            files = format_list(self._edited_files, 3) if self._edited_files else "a file of settings"
            effect = "the resume gives all variables and optimizer settings their saved values"
            self._host.rank.warn(f"{files} was edited, but {effect}. {hint}")

    def _finish(self, frame: FrameType) -> None:
        """Complete the resume at the top of the step loop's saved pass, and check it."""
        assert self._facts is not None
        assert self._components is not None
        assert self._loaded is not None
        assert self._state.loaded is not None

        # 1. The skipping is over. Restore the variables, and then the positions of the iterators among them.
        host = self._host
        host.passes.before_read = None
        host.passes.end_serving()
        self._restore_variables(frame)
        restorer = self._restore_variables(frame, final=True)
        assert restorer is not None
        self._check_layers(restorer)

        # 2. Restore the loaders that were between two passes. Each is named by the index of its node in the graph.
        idle = self._state.loaded["idle"]
        loaders = {name: restorer.value_of(int(name)) for name in idle["named"]}
        host.passes.restore_idle(idle, {name: loader for name, loader in loaders.items() if loader is not MISSING})
        self._restore_variables(frame, final=True)  # reading batches again may have changed values

        # 3. Undo the prologue's effects on buffers and random generators, and compare all with the saved state.
        self._components.undo_prologue(self._loaded)
        rng.apply(self._generators)
        self._compare(frame)
        self._prologue_files.end()

        # 4. Agree with the other ranks on the outcome, put the files back, and hand over to the saving.
        history = self._state.history
        history.changed = set(self.changed)
        history.large.changed = set(self._facts.changed_large)
        self._state.read_checkpoint = self._facts.read_checkpoint
        is_exact = host.settle(self._differences)
        host.files.put_back(self._facts.logs)
        host.logs.resumed(self._facts.logs)
        feeders = self._feeders or Feeders(frame)
        generators = self._generators
        self._forget()
        host.resumed(frame, feeders, is_exact=is_exact)
        # Once more, so that nothing above can have used up the script's random numbers.
        rng.apply(generators)

    def _check_layers(self, restorer: GraphRestorer) -> None:
        """Raise RefusalError if an iterator in a loop's header has not been restored.

        The loops go on with what their headers have given them, even if a variable has got something else.
        """
        for level, layer in self._all_layers:
            if (path := restorer.misplaced.get(id(layer))) is not None:
                raise RefusalError(f"{path} has other items than before, because the start of the epoch runs again")
            if level < self._level and headers.keeps_state(layer, is_saved=restorer.has_paired(layer)):
                place = self._nest.levels[level].place
                raise RefusalError(f"the loop at {place} has an iterator with state; assign that to a variable first")

    def _compare(self, frame: FrameType) -> None:
        """Raise RefusalError if the live state differs from the saved one. Note what may be tolerated for `settle`."""
        assert self._facts is not None
        assert self._components is not None
        held = names_by_id(self._components.held())
        comparison = GraphComparison(self.graph, self._nest.own, held, was_edited=self.was_edited)
        if differences := comparison.compare(self._scopes(frame)):
            path, problem = differences[0]
            others = f", and {len(differences) - 1} more differ" if differences[1:] else ""
            raise refuse_value(path, problem + others)
        now = self._state.describe_surroundings()
        if (name := surroundings.first_difference(self._facts.surroundings, now)) is not None:
            raise RefusalError(f"{name} is not as it was")
        if self._host.passes.other_order is not None:
            self._differences[Part.SAMPLES] = self._host.passes.other_order
        if self._host.rank.count_risks() > self._risks_at_load:
            self._differences[Part.GENERATORS] = "the workers of a DataLoader could not be restored"

    def _forget(self) -> None:
        """Let go of the saved copies and of the script's objects."""
        self.is_over = True
        self.graph = Graph()
        self._state.loaded = None
        self._components = None
        self._loaded = None
        self._feeders = None
        self._feeding = []
        self._passes_of_set_up = []
        self._layers = []
        self._all_layers = []

    # Called by the GraphRestorer

    def is_reading(self, value: Any, name: str) -> bool:
        """Return whether a live value is a reading of this process's clock, such as `time.time()`."""
        return self._state.history.clocks.clock_of(value, object, name) is not None

    def restore_pass(self, number: int, iterator: Any, loader: Any) -> Any:
        """Return an iterator that continues the saved pass `number`. A pass is restored only once."""
        loop_pass = None if iterator is MISSING else passes.pass_of(iterator)
        if loop_pass is not None and loop_pass.restored == number:
            return iterator
        existing = None if iterator is MISSING else iterator
        return self._host.passes.restore(number, self._pass_state(number), existing, loader, serves=False)

    def refuse(self, refusal: RefusalError) -> NoReturn:
        self._host.refuse(refusal)


def _is_setting(holder: Node, path: str) -> bool:
    """Return whether the value at `path` is a variable, or looks like a part of a configuration or of the data.

    Other values often change in the first step only. zrun first looks at the variables after that step, so it would
    mistake such a change for an edit of the set-up. A path with one dot, such as `main.lr`, is a variable.
    """
    is_variable = holder["kind"] == Kind.SCOPE or (path.count(".") == 1 and "[" not in path)
    holder_is_variable = holder["path"].count(".") == 1 and "[" not in holder["path"]
    name_of_class = holder["shape"][1] if holder["kind"] in {Kind.OBJECT, Kind.DICT} else ""
    is_in_settings = name_of_class.endswith(_SETTINGS_CLASSES) or (holder_is_variable and name_of_class == "dict")
    return is_variable or is_in_settings or bool(_SETTINGS_NAMES.search(path))
