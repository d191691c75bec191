"""Writes to argv[1] the version of each library in the other arguments, and the targets that it lacks."""

import importlib.util
import json
import sys

from zrun.core.hooks.table import FEATURES
from zrun.core.hooks.targets import exists


def is_missing(module, feature, hook):
    try:
        return not exists(importlib.import_module(module), feature, hook)
    except ModuleNotFoundError as error:
        if error.name == module and hook.versions:  # only some versions have the module
            return True
        raise


found = {}
for library in sys.argv[2:]:
    missing = [
        (f"{module}:{hook.target}", hook.versions)
        for feature in FEATURES.values()
        if feature.library == library and (feature.name != "tensorboard" or importlib.util.find_spec("tensorboard"))
        for module in feature.modules
        for hook in feature.hooks
        if is_missing(module, feature, hook)
    ]
    found[library] = ("" if library == "python" else importlib.import_module(library).__version__, missing)
with open(sys.argv[1], "w") as file:  # noqa: PTH123
    json.dump(found, file)
