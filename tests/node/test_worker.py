"""What placement is told of a model."""

from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node.instance.worker import model_bytes


def test_placement_knows_how_many_hidden_states_a_token_has(tmp_path):
    for family, streams in (("qwen3_moe", 1), ("deepseek_v4", 4)):
        checkpoint = Checkpoint.open(make_tiny_checkpoint(family, tmp_path / family, seed=1))
        model = load_model(checkpoint)
        known = model_bytes(model, checkpoint)
        assert (known.streams, known.row_bytes) == (streams, model.config.hidden_size * model.dtype.itemsize)
