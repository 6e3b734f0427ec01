"""The findings of ``meshmoe check`` and their verdict, without anything that identifies the user or the machines."""

from __future__ import annotations

import getpass
import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Literal

import msgspec

from meshmoe.cli.doctor import Finding, show_finding

_LIMITS = (
    "not judged: a small loss of quality, other languages, and prompts longer than the one for recall. The limits come "
    "from models of 135 million to 1.3 billion parameters, so a large model can pass with a mild fault"
)

_LIMITS_ADVICE = "to find one, compare the perplexity of --text FILE with that of llama-perplexity on the same file"

_PLACES = re.compile(
    r"""
    mm1-\S+  # a join token
    | \w+://[^\s`'"]+  # a URL
    | (?<![\w<])(?:[A-Za-z]:\\|\\\\|~?/)(?:[^\s/\\]+(?:\ [A-Z]\w*)*[/\\])+[^\s`'"]*  # a path, even through "Ann Lee"
    | \b\d{1,3}(?:\.\d{1,3}){3}\b(?![.-]\w)(?::\d+)?  # IPv4
    | \[?(?<![\w:])(?=[0-9a-f:]*::|(?:\w+:){7})[0-9a-f]+:[0-9a-f:]+(?:\]:\d+)?  # IPv6
    """,
    re.VERBOSE,
)


class Report:
    """Collects findings.

    Attributes:
        findings: The findings so far.
        figures: Measurements by name, for programs.
        is_complete: Whether every step has had its time.
    """

    def __init__(self, *, is_printed: bool) -> None:
        """With ``is_printed``, each finding is printed at once."""
        self._is_printed = is_printed
        self._names = {socket.gethostname(), socket.gethostname().partition(".")[0]}
        with suppress(OSError, KeyError):  # A container's user may have no name.
            self._names.add(getpass.getuser())
        self.findings = list[Finding]()
        self.figures = dict[str, float]()
        self.is_complete = True

    @property
    def verdict(self) -> Literal["passed", "failed", "incomplete"]:
        """The result of all steps."""
        if any(finding.state == "fail" for finding in self.findings):
            return "failed"
        return "passed" if self.is_complete else "incomplete"

    def hide(self, names: Iterable[str]) -> None:
        """Keep these names of nodes out of later messages."""
        self._names.update(names)

    def anonymous(self, message: object) -> str:
        """Remove paths, addresses and names from a node's or a system's message."""
        text = _PLACES.sub("...", str(message))
        for name in sorted(filter(None, self._names), key=len, reverse=True):
            text = re.sub(rf"(?<![\w-]){re.escape(name)}(?![\w-])", "...", text, flags=re.IGNORECASE)
        return text

    def add(self, finding: Finding) -> None:
        """Add a finding. What it quotes of a node's or a system's messages must be `anonymous`."""
        self.findings.append(finding)
        if self._is_printed:
            show_finding(finding, str)  # An adapted command could name a socket's path.

    def conclude(self) -> None:
        """Add what the check cannot judge, and the verdict."""
        failed = dict.fromkeys(finding.what for finding in self.findings if finding.state == "fail")
        self.add(Finding("limits", "note", _LIMITS, _LIMITS_ADVICE))
        advice = "please paste this report into a new issue of the project, with the form 'Model report'"
        if failed:
            self.add(Finding("verdict", "fail", f"failed: {', '.join(failed)}", advice))
        elif self.is_complete:
            self.add(Finding("verdict", "ok", "passed", advice))
        else:
            self.add(Finding("verdict", "note", "incomplete: nothing failed before time ran out", "raise --minutes"))

    def as_json(self) -> str:
        """Return an object with ``verdict``, ``findings`` as ``meshmoe doctor --json`` has them, and the figures."""
        return msgspec.json.encode({"verdict": self.verdict, **self.figures, "findings": self.findings}).decode()
