"""Fails a run in which one of xdist's workers crashes after its last test, which pytest would only mention."""

from __future__ import annotations

import signal
from typing import Any

import pytest

_CRASHES = {-number for number in (signal.SIGSEGV, signal.SIGABRT, signal.SIGILL, signal.SIGFPE)}
_CRASHES |= {-signal.SIGBUS} if hasattr(signal, "SIGBUS") else set()
"""Exit codes. A worker that is merely slow to exit is ended in other ways, which do not count."""


class WorkerCrashes:
    """A plugin for the process that controls the workers."""

    def __init__(self) -> None:
        self._gateways: list[Any] = []
        self._problems: dict[str, str] = {}

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any, error: object) -> None:
        self._gateways.append(node.gateway)
        if error is not None:
            self._problems[node.gateway.id] = str(error)

    @pytest.hookimpl(trylast=True)  # after xdist has waited for the workers to exit
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        for gateway in self._gateways:
            if (code := gateway._io.popen.poll()) in _CRASHES:
                self._problems[gateway.id] = signal.Signals(-code).name
        if self._problems and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        for worker, problem in self._problems.items():
            terminalreporter.write_line(f"FAILED: worker {worker} has crashed: {problem}", red=True)
