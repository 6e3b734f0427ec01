"""The steps of docs/quickstart.md."""

import re

from tests.docs.command_checks import ROOT

MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
TOKEN = "mm1-kZKt..."
_STEP = re.compile(r"<!-- on (\w+) -->\n```sh\n(.*?)```\n(?:\n```text\n(.*?)```)?", re.DOTALL)


def steps():
    """List the blocks of commands: the machine's name, the commands, and the output that the page shows."""
    page = (ROOT / "docs" / "quickstart.md").read_text(encoding="utf-8")
    found = _STEP.findall(page)
    assert len(found) == page.count("```sh"), "say `<!-- on NAME -->` before each block"
    return [(name, commands.replace("\\\n", " ").splitlines(), shown) for name, commands, shown in found]
