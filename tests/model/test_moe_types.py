"""Every MoE type of transformers is native, runs on the transformers backend, or is refused in one line.

A new version of transformers fails here until its new types are placed. For the transformers backend, this checks that
the experts of the type's default configuration are found. Only the types of `meshmoe.lab.models.tiny` also generate.
"""

import re
from pathlib import Path

import pytest
import transformers
from transformers.models.auto.configuration_auto import CONFIG_MAPPING, CONFIG_MAPPING_NAMES, model_type_to_module_name

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.model.architecture import Architecture

pytestmark = pytest.mark.slow

ON_TRANSFORMERS = """
    aria_text axk1 axk2 bailing_hybrid beam doge dots3_note_text ergo ernie4_5_vl_moe_text flex_olmo flint
    granitemoe_swa hy_v4_vl_text inkling_text jamba kolibri1 kolibri1_1 lara_mini
    longcat_flash mellum minicpm5_moe minimax muse_spark_text param2moe sarvam_mla sarvam_moe solar_open
    unlimited_ocr_text
"""
WITHOUT_CAUSAL_MODEL = """
    dots3_note_vision_encoder nllb-moe openai_privacy_filter qwen3_omni_moe_talker_text switch_transformers
    vitpose_backbone
"""
REFUSED = {
    **dict.fromkeys(WITHOUT_CAUSAL_MODEL.split(), "no causal language model"),
    "jetmoe": "cannot be computed one by one",
    "zaya": "attention layers",
    # Their default configurations are incomplete, so this says nothing about a published checkpoint.
    **dict.fromkeys(("deepseek_ocr2_text", "diffusion_gemma_text"), "can be built"),
}


def moe_types():
    """Return the model types whose own configuration has a setting about experts."""
    files = Path(transformers.__file__).with_name("models").glob("*/configuration_*.py")
    modules = {file.parent.name for file in files if re.search(rb"(?m)^ +\w*expert\w*: ", file.read_bytes())}
    candidates = (name for name in CONFIG_MAPPING_NAMES if model_type_to_module_name(name) in modules)
    return {name for name in candidates if any("expert" in key for key in CONFIG_MAPPING[name]().to_dict())}


def test_every_type_that_is_not_native_is_listed():
    assert moe_types() - FAMILIES.keys() == {*ON_TRANSFORMERS.split(), *REFUSED}


@pytest.mark.parametrize("name", ON_TRANSFORMERS.split())
def test_the_transformers_backend_finds_the_experts(name):
    architecture = Architecture(CONFIG_MAPPING[name](), name)
    assert (architecture.family, bool(architecture.experts)) == (name, True)


@pytest.mark.parametrize("name", REFUSED)
def test_the_others_are_refused_with_their_reason(name):
    with pytest.raises(CheckpointError, match=REFUSED[name]):
        Architecture(CONFIG_MAPPING[name](), name)
