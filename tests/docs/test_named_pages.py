"""Each page that a message or a help text names has the subject for which it is named."""

import re

import pytest
from tests.docs.pages import DOCS, FILES, ROOT, anchors

NAMED = {
    "reference/adapters.md": "EngineAdapter",
    "reference/capture-loop.md": "--capture-loop",
    "reference/checkpoints.md": "zrun save",
    "reference/cluster.md": "deploy/systemd",
    "reference/edits.md#running-in-a-copy-of-the-code": "copy_code",
    "reference/faults.md#classes-and-budgets": "`hardware`",
    "reference/hooks.md": "disable_hooks",
    "reference/job-files.md#launching-again": "--fresh",
    "reference/job-files.md#the-run-field": "once_per_node",
    "reference/kubernetes.md": "zrun render",
    "reference/loader.md": "stream(self, epoch, start)",
    "reference/monitoring.md#notifications": "url_secret",
    "reference/other-scripts.md": "--restart-args",
    "reference/security.md#secrets": "secrets:",
    "reference/watchdog.md#patience": "watchdog.patience",
    "reference/your-command.md#only-observing": "--observe",
}
"""The pages below docs/ that messages and help texts name, each with words of its subject."""


@pytest.mark.parametrize(("name", "subject"), NAMED.items(), ids=NAMED)
def test_a_named_page_leads_to_its_subject(name, subject):
    path, _, anchor = name.partition("#")
    page = DOCS / path
    assert not anchor or anchor in anchors(page)
    assert subject in page.read_text()


def test_each_page_that_a_message_names_is_listed():
    packages = (ROOT / "runner", ROOT / "agent", ROOT / "dashboard")
    sources = [path for path in FILES if path.suffix == ".py" and any(map(path.is_relative_to, packages))]
    without_comments = (re.sub(r'(?s:""".*?""")| # .*', "", path.read_text()) for path in sources)
    named = {name for text in without_comments for name in re.findall(r"\bdocs/([\w/-]+\.md(?:#[\w-]+)?)", text)}
    assert "reference/other-scripts.md" in named
    assert named - NAMED.keys() == set()
