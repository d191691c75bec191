"""Describes the hook table for `zrun doctor`. Run it as a module to print the manual's reference page.

A *hook* is a place where zrun changes or observes a library, and a *feature* is a group of hooks with one purpose.
`disabled` is always the job's `disable_hooks`. A feature's `without` says what the job loses when the feature is off.
"""

from collections.abc import Collection, Iterator
from typing import Any, Final

from zrun.core.hooks.layers import Layer
from zrun.core.hooks.patches import is_disabled
from zrun.core.hooks.table import FEATURES, SUPPORTED, Feature

_INTRODUCTION: Final = """\
# Hooks

<!-- Generated from runner/zrun/core/hooks/table.py by `python -m zrun.doctor.hooks`. -->

A *hook* is a place where zrun changes or observes a library inside a rank. A *feature* is a group of hooks with one
purpose. `zrun doctor --hooks` lists the hooks of each [feature](#features), and says when it is installed.

## Turning hooks off

```sh
zrun --set disable_hooks=resume-option train.py                   # a feature
zrun --set disable_hooks=wandb,torch.serialization.save train.py  # a feature and a single hook
zrun --set disable_hooks=state train.py                           # a layer, and those after it
zrun --set disable_hooks=gpu train.py                             # all that call into the GPU's driver
```

`disable_hooks` also applies to the processes that [look for a launcher](changes.md#finding-the-launcher)
below a command. If the command is a launcher or a shell script that names one, `all` and `watch` leave those processes
their hooks, so that zrun can still restart the launches. Any other command runs as a rank, and with `all` or `watch`
zrun does not take over its launches.

With `all`, which is the same as the [layer](../concepts/layers.md) `watch`, zrun still detects crashes, restarts the
job and keeps its logs. [A few things](changes.md#inside-a-rank) cannot be turned off.

## When a hook is off or fails

If a hook's target is missing or has other parameters, or an optional hook raises, the rank warns once and trains on
without the hook. A feature that lacks a required hook is off, and so are the features that need it.

If the hook that reports an evaluation or a save is off, that evaluation or save looks like a slow step. The watchdog
then allows it the [collective timeout](watchdog.md#collective-timeout), as long as the rank shows work.

## torch.compile

Hooks add no graph break and no recompilation to `torch.compile`. zrun does not observe a call that becomes part of a
graph, such as `model.eval()`. zrun does observe compiled optimizer steps, but counts several in one graph as one.

## Supported versions

Every hook is tested on both versions in this table, and torch's hooks also on each minor version between them. Another
version works as long as it has the hooks' targets. `lightning` includes `pytorch_lightning` and Fabric.

zrun restores the state of torch, transformers, lightning, accelerate and deepspeed. `zrun doctor` names any of them
whose version is untested. A job mentions a newer minor version only when it restarts or resumes. It warns of an older
version, or of a newer major one, at its start.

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
            # A feature without an installer is installed only when the job uses it.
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
    """Yield one line for each library, with the names of its features."""
    for library, features in _by_library():
        names = (f"{feature.name} (off)" if is_disabled(feature, disabled) else feature.name for feature in features)
        yield f"{library}: {', '.join(names)}"


def listing(disabled: Collection[str]) -> Iterator[str]:
    """Yield each feature's name and description, followed by one line for each of its hooks."""
    for feature in to_json(disabled):
        yield f"{feature['feature']}{'' if feature['enabled'] else ' (off)'}"
        yield f"  {_describe(FEATURES[feature['feature']])}"
        for hook in feature["hooks"]:
            notes = ("" if hook["required"] else " (optional)") + ("" if hook["enabled"] else " (off)")
            yield f"  {hook['name']}{notes}: {hook['purpose']} [{hook['kind']}]"


def page() -> str:
    """Return the text of docs/reference/hooks.md."""
    lines = [_INTRODUCTION]
    lines += (f"| {library} | {oldest} | {newest} |" for library, (oldest, newest) in SUPPORTED.items())
    lines += ["", "## Features", "", *_list_group_options()]
    for layer in Layer:
        lines += ["", f"### {layer.value}", "", "| Feature | Without it |", "|---|---|"]
        lines += (_row(feature) for feature in FEATURES.values() if feature.layer is layer)
    return "\n".join(lines)


def _list_group_options() -> Iterator[str]:
    """Yield a list item for each option that affects many features, so that the tables need not repeat it."""
    features = FEATURES.values()
    groups = {
        "`--observe` turns off": [feature.name for feature in features if feature.intervenes],
        "`disable_hooks=gpu` turns off": [feature.name for feature in features if feature.on_device],
        "`disable_hooks=all` leaves on": [feature.name for feature in features if feature.essential],
    }
    for opening, names in groups.items():
        yield f"- {opening} {_quote(names)}."


def _row(feature: Feature) -> str:
    title = f"`{feature.name}`"
    if feature.needs:
        title += f" (needs {_quote(feature.needs)})"
    return f"| {title} | {feature.without} |"


def _quote(names: Collection[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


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
