from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest
from click.testing import CliRunner, Result

from meshmoe.cli.main import cli
from meshmoe.core.errors import CapacityError
from meshmoe.status.schema import LeaveProgress
from tests.api.serving import Served
from tests.cli.conftest import start

type Invoke = Callable[..., Result]


def test_reports_its_progress(served: Served, invoke: Invoke) -> None:
    result = invoke("leave")
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.splitlines() == [
        "0/3 3 experts to hand over",
        "1/3 2 experts to hand over",
        "2/3 1 experts to hand over",
        "3/3 0 experts to hand over",
        "this node has left the mesh",
    ]
    served.wait_until(lambda: served.service.left)


def test_the_node_stops_at_the_end(served: Served) -> None:
    served.service.on_left = served._scope.cancel
    with start("leave") as process:
        out, err = process.communicate(timeout=60)
    assert (process.returncode, err) == (0, b"")
    assert out.endswith(b"this node has left the mesh\n")
    assert served.stop() < 20


def test_it_ends_only_when_another_node_can_start(served: Served, invoke: Invoke, monkeypatch) -> None:
    phases = ["leaving", "leaving", "stopped"]
    status = served.service.status()
    monkeypatch.setattr(served.service, "status", lambda: msgspec.structs.replace(status, phase=phases.pop(0)))
    assert (invoke("leave").exit_code, phases) == (0, [])


def test_no_node_has_capacity(served: Served, invoke: Invoke) -> None:
    served.service.leave_error = CapacityError("nobody has room for 1 expert")
    result = invoke("leave")
    assert (result.exit_code, result.stderr) == (4, "meshmoe: nobody has room for 1 expert\n")


def test_the_node_dies(served: Served) -> None:
    served.service.stays_at = 1
    with start("leave") as process:
        assert process.stdout is not None
        process.stdout.readline()
        served._token.run_sync_soon(served._scope.cancel)  # type: ignore[union-attr]
        _, err = process.communicate(timeout=60)
    assert process.returncode == 1
    assert b"went away" in err


def test_counts_are_printed_only_with_what_they_count() -> None:
    assert str(LeaveProgress(88, 90, "slices handed over")) == "2/90 slices handed over"
    assert str(LeaveProgress(88, 90, "88 slices stay here", is_warning=True)) == "88 slices stay here"
    assert str(LeaveProgress(0, 0, "left")) == "left"


@pytest.mark.parametrize(
    ("options", "answer", "leaves"), [((), "n", False), ((), "y", True), (("--force",), "n", True)]
)
def test_a_terminal_is_asked_before_a_needed_node_leaves(served, monkeypatch, options, answer, leaves) -> None:
    status = served.service.status()
    peers = [msgspec.structs.replace(peer, short_bytes_without=922 << 20) for peer in status.peers]
    monkeypatch.setattr(served.service, "status", lambda: msgspec.structs.replace(status, peers=peers))
    monkeypatch.setattr("meshmoe.cli.node._is_terminal", lambda: True)
    result = CliRunner().invoke(cli, ["leave", *options], input=answer)
    assert ("lack 922 MiB" in result.stdout) == (not options)
    assert ("has left the mesh" in result.stdout) == leaves
