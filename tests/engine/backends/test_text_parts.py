"""Models that see and hear, as they are published: their text part writes what the whole writes of a text."""

from __future__ import annotations

import json
import random

import pytest
import torch
import trio
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.engine import open_engine
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import tiny_config
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.backends.multimodal_models import LATENT, SIGHT, TEXT, WHOLES, rope, saved
from tests.engine.support import Scattered, complete, pool_of

PROMPTS = [tuple(random.Random(length).choices(range(3, 288), k=length)) for length in (90, 7)]

YARN = {
    "rope_type": "yarn",
    "rope_theta": 1e4,
    "factor": 8.0,
    "original_max_position_embeddings": 64,
    "beta_fast": 32.0,
    "beta_slow": 1.0,
    "mscale_all_dim": 1.0,
    "mscale": 1.0,
    "llama_4_scaling_beta": 0.1,
}


@torch.no_grad()
def check(model, directory, *, native):
    """A node writes what transformers writes, also where a peer has half of the experts."""
    checkpoint = Checkpoint.open(directory)
    loaded = load_model(checkpoint, torch.float32)
    assert (loaded.native is not None) == native

    async def main():
        async with (
            open_engine(loaded, pool_of(checkpoint, loaded, loaded.experts[1::2])) as peer,
            open_engine(loaded, pool_of(checkpoint, loaded, loaded.experts[::2]), Scattered([peer])) as engine,
        ):
            return [(await complete(engine, prompt, max_tokens=8, ignore_eos=True)).ids for prompt in PROMPTS]

    model.generation_config.eos_token_id = None
    for prompt, ids in zip(PROMPTS, trio.run(main), strict=True):
        text = torch.tensor([prompt])
        whole = model.generate(text, attention_mask=torch.ones_like(text), max_new_tokens=8, do_sample=False)
        assert ids == whole[0, len(prompt) :].tolist()


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(WHOLES))
def test_the_text_part_of_a_model_that_sees(name, tmp_path):
    parts = type(AutoConfig.for_model(name)).sub_configs
    sight = {"vision_config": SIGHT} if "vision_config" in parts else {}
    config = AutoConfig.for_model(name, **{**sight, **WHOLES[name]})
    model = saved(tmp_path, config, AutoModelForImageTextToText)
    check(model, tmp_path, native=config.get_text_config().model_type in FAMILIES)


@pytest.mark.slow
def test_the_thinker_of_a_model_that_speaks(tmp_path):
    text = {**TEXT, "num_experts": 8, **rope(mrope_section=[4, 2, 2])}
    hearing = {"d_model": 32, "encoder_layers": 1, "encoder_attention_heads": 2, "encoder_ffn_dim": 32}
    parts = {"text_config": text, "vision_config": SIGHT, "audio_config": {**hearing, "output_dim": 64}}
    marks = {f"{name}_token_id": 280 + at for at, name in enumerate(("vision_start", "audio", "image", "video"))}
    config = AutoConfig.for_model("qwen3_omni_moe_thinker", **parts, **marks)
    model = saved(tmp_path, config, AutoModelForImageTextToText)
    weights = load_file(tmp_path / "model.safetensors")
    save_file({f"thinker.{key}": tensor for key, tensor in weights.items()}, tmp_path / "model.safetensors")
    whole = {"model_type": "qwen3_omni_moe", "enable_audio_output": False, "thinker_config": config.to_dict()}
    (tmp_path / "config.json").write_text(json.dumps(whole, default=str))
    check(model, tmp_path, native=True)


def test_a_text_model_that_is_listed_among_those_that_see(tmp_path):
    settings = {key: value for key, value in LATENT.items() if key not in ("model_type", "rope_parameters", "head_dim")}
    config = AutoConfig.for_model("mistral4", **{**settings, "rope_parameters": YARN})
    check(saved(tmp_path, config, AutoModelForImageTextToText), tmp_path, native=True)


@pytest.mark.slow
def test_names_of_the_whole_beside_the_configuration_of_the_part(tmp_path):
    """As pruned and merged descendants are saved."""
    config = AutoConfig.for_model("gemma4", **WHOLES["gemma4"], vision_config=SIGHT)
    model = saved(tmp_path, config, AutoModelForCausalLM)
    config.get_text_config().save_pretrained(tmp_path)
    check(model, tmp_path, native=True)


def test_experts_that_are_narrower_than_the_model(tmp_path):
    """As Nemotron 3 Super has them."""
    config = tiny_config("nemotron_h")
    config.moe_latent_size = 32
    check(saved(tmp_path, config, AutoModelForCausalLM), tmp_path, native=True)


@pytest.mark.slow
def test_a_family_under_another_name(tmp_path):
    model = saved(tmp_path, tiny_config("deepseek_v3"), AutoModelForCausalLM)
    path = tmp_path / "config.json"
    path.write_text(path.read_text().replace("deepseek_v3", "kimi_k2"))
    check(model, tmp_path, native=True)
