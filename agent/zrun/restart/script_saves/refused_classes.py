"""Explains a resume that has failed because `torch.load` refuses a class in the script's own checkpoint.

No other value of the resume option would help, and no further start. safe_globals.py marks such an error.
"""

import re
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import ZrunError

_EXPLANATION: Final = "_zrun_refused_class"
_REFUSAL: Final = re.compile(r"Weights only load failed.*?(?:GLOBAL |but got <class ')([^\s']+)", re.DOTALL)
"""Matches the messages of torch/_weights_only_unpickler.py, which have no exception class of their own."""


def mark(error: BaseException, path: Path) -> None:
    """Call with any error of the load of `path`. The script may still catch it."""
    if refusal := _REFUSAL.search(str(error)):
        vars(error)[_EXPLANATION] = (
            f"torch.load with weights_only refuses {refusal[1]}, which the script saved in {path}"
        )


def is_marked(error: BaseException | None) -> bool:
    return hasattr(error, _EXPLANATION)


def explain(error: BaseException) -> ZrunError | None:
    """Return the error to report if the script has ended with a marked one."""
    if not is_marked(error):
        return None
    explanation = ZrunError(vars(error)[_EXPLANATION])
    explanation.code = ErrorCode.CLASS_REFUSED
    return explanation
