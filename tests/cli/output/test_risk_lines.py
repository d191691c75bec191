"""Each kind of resume risk begins with its consequence."""

import re
from pathlib import Path

from zrun.cli.output.verdict_warnings import risk_lines
from zrun.core.diagnosis.risk_consequences import CONSEQUENCES

REFERENCE = Path(__file__).parents[3] / "docs/reference/resume-checks.md"


def test_each_documented_risk_has_its_own_consequence():
    section = REFERENCE.read_text().partition("\n## Resume risks")[2].partition("\n#")[0]
    first_cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    assert set(re.findall(r"`(.*?)`", " ".join(first_cells))) == set(CONSEQUENCES)


def test_the_consequence_comes_before_the_code_and_the_finding():
    assert risk_lines({"code": "weights-differ", "what": "4 of 4 tensors differ", "hint": "Load them."}) == [
        "the resume did not restore the trained weights; resume risk [weights-differ]: 4 of 4 tensors differ",
        "  hint: Load them.",
    ]
