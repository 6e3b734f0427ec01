"""Compares all test functions with the reports of a release check, and fails if one has not run without a reason.

This finds a function that no stage selects, for example because its file is not in the directory of its marker.
"""

import io
import sys
from collections import Counter, defaultdict
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from tests.ci.reports import function_name, read_cases, reports_of
from tests.ci.stages import all_stages


class _Collector:
    """A pytest plugin that finds the markers that all parameters of a function have."""

    def __init__(self):
        self.markers = {}
        self.skipped_modules = []

    def pytest_collectreport(self, report):
        # pytest never sees the functions of a module that skips itself on import, so nothing else would miss them.
        if report.skipped:
            self.skipped_modules.append(report.nodeid)

    def pytest_collection_finish(self, session):
        for item in session.items:
            function = function_name(item.nodeid)
            own = {marker.name for marker in item.iter_markers()}
            self.markers[function] = self.markers.get(function, own) & own


def reasons_without_run(root, markers):
    """Return why each function without a run had none, or None where nothing explains it.

    Args:
        root: The checkout, with the stages' reports.
        markers: The names of each function's markers.
    """
    cases = defaultdict(list)
    # No run removes the report of a stage that was renamed or deleted.
    reports = [report for stage in all_stages(0, is_release=True) for report in reports_of(root, stage.name)]
    for case in read_cases(reports):
        cases[case.function].append(case)
    reasons = {}
    for function, names in markers.items():
        if any(case.has_run for case in cases[function]):
            continue
        skips = (f"skipped: {case.skip_reason}" for case in cases[function] if case.skip_reason)
        reasons[function] = "needs an NVIDIA GPU (make gpu)" if "gpu" in names else next(skips, None)
    return reasons


def main():
    collector = _Collector()
    with redirect_stdout(io.StringIO()) as listing:
        code = pytest.main(["--collect-only", "-qq", "-m", "soak or not soak"], plugins=[collector])
    if code:
        sys.exit(listing.getvalue())
    reasons = reasons_without_run(Path.cwd(), collector.markers)
    missing = sorted(function for function, reason in reasons.items() if reason is None)
    missing += collector.skipped_modules
    lines = [f"{len(collector.markers) - len(reasons)} of {len(collector.markers)} test functions have run."]
    counts = Counter(reason for reason in reasons.values() if reason is not None)
    lines += [f"{count:5}  {reason}" for reason, count in counts.most_common()]
    lines += [f"NO STAGE HAS RUN {function}" for function in missing]
    sys.stdout.write("\n".join(lines) + "\n")
    sys.exit(bool(missing))


if __name__ == "__main__":
    main()
