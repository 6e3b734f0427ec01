"""``python -m tests.cli.check.inexact_gpu python -m meshmoe.cli.main ...``: a node whose GPU decodes wrongly."""

import ctypes

from meshmoe.native.gpu_model import GpuModel
from tests.processes import with_gpu

_exact_run = GpuModel.run


def _run(self, workspace, begin, end):
    found = _exact_run(self, workspace, begin, end)
    if workspace.count == 1 and workspace.logits:
        ctypes.c_float.from_address(workspace.logits + 4 * 7).value += 0.01
    return found


if __name__ == "__main__":
    GpuModel.run = _run
    with_gpu.run()
