"""Describes the hook table for `zrun doctor`. Run it as a module to print the manual's reference page."""

from collections.abc import Collection, Iterator
from typing import Any, Final

from zrun.core.hooks.patches import is_disabled
from zrun.core.hooks.table import FEATURES, SUPPORTED, Feature

_INTRODUCTION: Final = """\
# Hooks

<!-- Generated from runner/zrun/core/hooks/table.py by `python -m zrun.doctor.hooks`. -->

A *hook* is a place where zrun changes or observes a library inside a rank. A *feature* is a group of hooks with one
job. `zrun doctor --hooks` lists both, and says what you lose without each feature.

```sh
zrun --set disable_hooks=log-flushing train.py                    # a feature
zrun --set disable_hooks=wandb,torch.serialization.save train.py  # a feature and a single hook
zrun --set disable_hooks=state train.py                           # a layer, and those after it
zrun --set disable_hooks=gpu train.py                             # all that call into the GPU's driver
```

| Layer | Without it |
|---|---|
| `watch` | The same as `disable_hooks=all` |
| `restart` | Nothing protects or resumes the script's own checkpoints, or replaces a bad sample. |
| `state` | zrun keeps no state of its own, and does not name further models that Trainer's checkpoint lacks. |
| `capture` | `--capture-loop` does nothing. |

| Case | Result |
|---|---|
| A required hook is missing or off | Its feature is off, and so are the features that need it. |
| An optional hook is missing or off | Only that hook is left out. |
| A hook is missing, or its target has other parameters | Each rank warns once, and trains on without it. |
| A hook that only observes raises | The same. The observed call runs once, and keeps its result or exception. |
| `disable_hooks=all` | zrun still detects crashes, restarts the job and keeps its logs. |

Without the hook that reports it, an evaluation or a save looks like a slow step. While the rank shows work, the
watchdog allows it the [collective timeout](watchdog.md).

Hooks add no graph break and no recompilation to `torch.compile`. A call that becomes part of a graph, such as
`model.eval()`, is not observed. Optimizer steps are, but several in one graph count as one.

A rank also has a finder in `sys.meta_path`, one audit hook, a watcher thread, signal handlers and fork
handlers. These cannot be turned off.

## Supported versions

Every target is tested on both versions, and torch also on each minor version between them. Another version works as
long as it has the targets. zrun restores the state of torch, transformers, lightning, accelerate and deepspeed, so an
untested minor version of these gets one warning per job. `lightning` includes `pytorch_lightning` and Fabric.

| Library | Oldest | Newest tested |
|---|---|---|"""


def to_json(disabled: Collection[str]) -> list[dict[str, Any]]:
    """Describe each feature, for a job with this `disable_hooks`."""
    return [
        {
            "feature": feature.name,
            "library": feature.library,
            "layer": feature.layer.value,
            "modules": list(feature.modules),
            "enabled": (enabled := not is_disabled(feature, disabled)),
            "on_request": feature.installer is None,
            "needs": list(feature.needs),
            "without": feature.without,
            "hooks": [
                {
                    "name": feature.name_of(hook),
                    "kind": hook.kind.value,
                    "purpose": hook.purpose,
                    "required": hook.required,
                    "enabled": enabled and feature.name_of(hook) not in disabled,
                }
                for hook in feature.hooks
            ],
        }
        for feature in FEATURES.values()
    ]


def _by_library() -> Iterator[tuple[str, list[Feature]]]:
    for library in ("python", *SUPPORTED):
        yield library, [feature for feature in FEATURES.values() if feature.library == library]


def summary(disabled: Collection[str]) -> Iterator[str]:
    """One line per library."""
    for library, features in _by_library():
        names = (f"{one.name} (off)" if is_disabled(one, disabled) else one.name for one in features)
        yield f"{library}: {', '.join(names)}"


def listing(disabled: Collection[str]) -> Iterator[str]:
    """Each feature with its description, and one line per hook."""
    for feature in to_json(disabled):
        yield f"{feature['feature']}{'' if feature['enabled'] else ' (off)'}"
        yield f"  {_describe(FEATURES[feature['feature']])}"
        for hook in feature["hooks"]:
            notes = ("" if hook["required"] else " (optional)") + ("" if hook["enabled"] else " (off)")
            yield f"  {hook['name']}{notes}: {hook['purpose']} [{hook['kind']}]"


def page() -> str:
    """Return the text of docs/reference/hooks.md."""
    rows = [f"| {library} | {oldest} | {newest} |" for library, (oldest, newest) in SUPPORTED.items()]
    return "\n".join([_INTRODUCTION, *rows])


def _describe(feature: Feature) -> str:
    sentences = [
        "Installed only when the job uses it." if feature.installer is None else "",
        "Not turned off by `all`." if feature.essential else "",
        "Turned off by `gpu`." if feature.on_device else "",
        "Off under `--observe`." if feature.intervenes else "",
        *(f"Needs `{name}`." for name in feature.needs),
        f"Without it, {feature.without}.",
    ]
    return " ".join(filter(None, sentences))


if __name__ == "__main__":
    print(page())
