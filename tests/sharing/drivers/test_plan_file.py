"""A node's plan, and the mesh that it has settled on, outlast a power cut."""

import msgspec
import numpy as np

from meshmoe.core.checksums import with_checksum
from meshmoe.mesh.placement.messages import pack_held
from meshmoe.mesh.placement.restart_hold import NodeSnapshot, PlannerSnapshot
from meshmoe.sharing.drivers.plan_file import PlanFile
from tests.mesh.placement.views import MODEL

HELD = np.indices(MODEL.expert_bytes.shape)[0] < 2


def test_the_settled_mesh_is_read_back_only_with_about_the_same_capacity(tmp_path):
    settled = PlannerSnapshot({"a": NodeSnapshot(1000, True, pack_held(HELD))}, [], use_version=5)
    PlanFile(tmp_path, "digest", 1000).write(HELD, settled)
    again = PlanFile(tmp_path, "digest", 1050)
    assert (again.read(MODEL) == HELD).all()
    assert again.read_settled() == msgspec.structs.replace(settled, use_version=0)
    assert PlanFile(tmp_path, "digest", 2000).read_settled() is None


def test_a_file_with_only_a_plan_still_opens(tmp_path):
    (tmp_path / "plans").mkdir()
    stored = {"model_digest": "digest", "memory_bytes": 1000, "held": pack_held(HELD)}
    (tmp_path / "plans" / "digest").write_bytes(with_checksum(msgspec.msgpack.encode(stored)))
    file = PlanFile(tmp_path, "digest", 1000)
    assert (file.read(MODEL) == HELD).all()
    assert file.read_settled() is None
