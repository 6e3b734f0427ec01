"""Files of recorded routing: the shipped ones, and what is refused."""

import numpy as np
import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.planning.recorded import even_use, halves, load_recorded


@pytest.mark.parametrize("name", ["edge-12m", "edge-28m"])
def test_shipped_files_hold_real_sets(name):
    recorded = load_recorded(name)
    assert set(recorded.windows) == {"prose", "python", "c", "dictionary", "arithmetic"}
    assert (recorded.layers, recorded.experts_min) == (8, 32)
    for sets in recorded.windows.values():
        assert (np.diff(sets.astype(int), axis=-1) > 0).all()  # ascending and distinct


def test_a_published_models_routing_is_local():
    """Half of Granite's experts, those most called in some texts, serve far more than half of others of the kind."""
    recorded = load_recorded("granite-3.1-1b-a400m")
    assert (recorded.layers, recorded.experts_min, recorded.top_k) == (24, 32, 8)
    for sets in recorded.windows.values():
        fit, ask = (
            np.stack([np.bincount(half[:, :, layer].ravel(), minlength=32) for layer in range(24)]).ravel()
            for half in halves(sets)
        )
        assert ask[np.argsort(-fit)[: fit.size // 2]].sum() > 0.7 * ask.sum()


def test_halves_have_no_text_in_common():
    windows = load_recorded("edge-12m").windows["prose"][:3]
    first, second = halves(windows)
    assert len(first) + len(second) == 3


def test_other_files_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="no file"):
        load_recorded(str(tmp_path / "none.npz"))
    np.savez(tmp_path / "x.npz", prose=np.zeros((2, 3), int))
    with pytest.raises(ConfigError, match="does not hold"):
        load_recorded(str(tmp_path / "x.npz"))
    (tmp_path / "y.npz").write_text("text")
    with pytest.raises(ConfigError, match="cannot read"):
        load_recorded(str(tmp_path / "y.npz"))


def test_a_model_without_a_recording_is_used_evenly():
    model = ModelBytes(np.full((6, 48), 1000), 1000, 64, 6)
    assert not load_recorded("edge-12m").fits(model)
    recorded = even_use(model)
    assert recorded.fits(model)
    counts = np.bincount(recorded.windows["any"].ravel(), minlength=48)
    assert counts.min() > 0.7 * counts.mean() and counts.max() < 1.3 * counts.mean()
