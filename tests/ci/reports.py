"""Reads the JUnit reports that the stages leave, each under its stage's name."""

from dataclasses import dataclass
from xml.etree import ElementTree

WORK = "build/ci"
"""The directory for the reports and the log of the preparations."""


@dataclass(frozen=True)
class Case:
    """One parameter of a test function.

    Attributes:
        function: Its dotted name, as `function_name` gives it.
        has_run: Whether its body ran, with any outcome.
        skip_reason: Why it was skipped, or nothing.
    """

    function: str
    has_run: bool
    skip_reason: str


def reports_of(root, stage_name):
    """Return a stage's reports, which are ``NAME.xml`` and any ``NAME.PART.xml``."""
    return [path for path in sorted((root / WORK).glob("*.xml")) if path.name.partition(".")[0] == stage_name]


def read_cases(reports):
    """Return the cases in these reports. A report that was cut off has none."""
    cases = []
    for report in reports:
        try:
            elements = ElementTree.parse(report).iter("testcase")
        except ElementTree.ParseError:
            continue
        for element in elements:
            skip = element.find("skipped")
            function = function_name(f"{element.get('classname')}::{element.get('name')}")
            if skip is None:
                cases.append(Case(function, element.find("error") is None, ""))
            elif skip.get("type") == "pytest.xfail":  # Only the message shows that it was marked with run=False.
                cases.append(Case(function, not skip.get("message", "").startswith("[NOTRUN]"), ""))
            else:
                cases.append(Case(function, False, skip.get("message", "")))
    return cases


def function_name(test_id):
    """Return the dotted name of a test's function, without its parameters and without the group that xdist appends."""
    path = test_id.partition("[")[0].partition("@")[0]
    return path.replace(".py::", ".").replace("::", ".").replace("/", ".")
