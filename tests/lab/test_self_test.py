"""`meshmoe doctor --self-test`. Its recorded digests also pin the arithmetic: new bits need a new arithmetic id."""

import json

import pytest
from click.testing import CliRunner

from meshmoe.cli.doctor import doctor
from meshmoe.lab import self_test
from meshmoe.lab.local_mesh import NodeFailedError


@pytest.mark.slow
@pytest.mark.mesh
def test_this_machine_passes():
    result = CliRunner().invoke(doctor, ["--self-test", "--json"], catch_exceptions=False)
    states = {finding["what"]: finding["state"] for finding in json.loads(result.stdout)}
    assert result.exit_code == 0, result.stdout
    assert states.keys() >= {"system", "mesh", "kill", "restart", *(f"bits ({name})" for name in self_test.CASES)}


def test_other_bits_and_a_failing_mesh_are_reported(monkeypatch):
    async def fail(*_):
        raise NodeFailedError("node first ended with code 1")

    good = self_test.CASES["4-bit weights"]
    monkeypatch.setattr(self_test, "CASES", {"good": good, "other": good._replace(weights="8bit")})
    monkeypatch.setattr(self_test, "_check_mesh", fail)
    result = CliRunner().invoke(doctor, ["--self-test"], catch_exceptions=False)
    assert result.exit_code == 1
    assert "ok    bits (good)" in result.stdout
    assert "FAIL  bits (other): got " in result.stdout
    assert "FAIL  mesh: NodeFailedError: node first ended with code 1" in result.stdout
