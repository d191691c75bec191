"""Records for `zrun describe` which attributes were restored, which were not, and which zrun sees only in part."""

from typing import Any

import torch

from zrun.state.attributes.attributes import MAX_VALUES
from zrun.state.attributes.restoration import Restoration
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.audit import attribute_record
from zrun.state.data.walker import CONTAINERS


def write_summary(survey: AttributeSurvey, restoration: Restoration | None) -> None:
    """`survey` is the result of a search for the script's attributes. `restoration` is None without a resume."""
    unseen = {
        path: f"only a sample of its {len(container)} items is examined"
        for path, container in _sampled_containers(survey).items()
    }
    unseen |= {
        path: f"zrun sees only a part of a {type(value).__name__}" for path, value in survey.opaque_objects.items()
    }

    if restoration is None:
        attribute_record.write([], {}, unseen)
    else:
        not_restored = restoration.left_to_script | restoration.problems
        attribute_record.write(sorted(restoration.restored), not_restored, unseen)


def _sampled_containers(survey: AttributeSurvey) -> dict[str, Any]:
    """Return, by path, the containers that are so large that zrun looks for changes in only a sample of their items."""
    # `survey.partly_examined_values` has the values at which the walk has reached one of its limits.
    values = survey.partly_examined_values | {path: entry.value for path, entry in survey.attributes.items()}
    return {
        path: value
        for path, value in values.items()
        if isinstance(value, CONTAINERS) and _is_sampled(survey, path, value)
    }


def _is_sampled(survey: AttributeSurvey, path: str, container: Any) -> bool:
    if path in survey.partly_examined_values or len(container) > MAX_VALUES:
        return True
    # A smaller container is sampled only if it holds tensors or containers, judging by one item, and too many of them.
    kinds = (type(element) for _, element in survey.sample(container, 1))
    has_structure = any(issubclass(kind, (torch.Tensor, *CONTAINERS)) for kind in kinds)
    return has_structure and len(survey.sample(container, MAX_VALUES)) < len(container)
