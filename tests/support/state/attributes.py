"""Saves and restores the attributes of a script's objects."""

from tests.support.state.engine import stored

from zrun.state.attributes.attribute_state import AttributeState
from zrun.state.attributes.attributes import Attributes, by_class


class Callback:
    zrun_transient = ("timer",)

    def __init__(self, **attributes):
        vars(self).update(attributes)


def follow(owner, model=None, **options):
    def owners():
        return by_class([owner]) | dict(model.named_modules(prefix="model") if model else ())

    held = AttributeState(Attributes(owners, [model], ["on_load_checkpoint"]), **options)
    held.epoch_began()
    return held


def restore(source, owner, model=None):
    held = follow(owner, model)
    held.load_state_dict(stored(source.state_dict()))
    held.apply(final=False)
    held.apply(final=True)
    return held
