"""Tiny checkpoints of the most pulled families of Ollama's library, in the form that its converter reads.

The library's Go templates are only in its registry. Those here write the same turns. The newer families use renderers
that are built into Ollama. No checkpoint has a Jinja template, so meshmoe has to supply its own.
"""

import copy
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from transformers import AutoConfig, AutoModelForImageTextToText
from transformers.core_model_loading import revert_weight_conversion

from meshmoe.lab.models.tiny import randomize, tiny_config
from meshmoe.model.architecture import text_model
from meshmoe.model.store.encoder_unit import ENCODER_KEY
from tests.encoders.vision.mmproj_support import config_of
from tests.model.ollama import library_templates as go
from tests.model.ollama import vocabularies
from tests.model.ollama.templates import GEMMA_3
from tests.model.ollama.vocabularies import byte_level, sentence_piece


@dataclass(frozen=True)
class LibraryModel:
    """A model of the library.

    Attributes:
        family: The tiny model that it is made of.
        architecture: The class by which Ollama chooses a converter.
        vocabulary: Writes the tokenizer's files into a directory.
        modelfile: Its template or its renderer.
        settings: The entries of config.json that differ from the tiny model's, as its makers spell them.
        prefix: The beginning of the text model's tensor names, in place of ``model.``.
        bundled: A tensor that is not part of the text model.
        encoder: The tiny vision model whose encoder it has.
        edit: Changes the checkpoint's tensors and the entries of its config.json.
    """

    family: str
    architecture: str
    vocabulary: Callable[[Path], None]
    modelfile: dict[str, str]
    settings: dict[str, Any] = field(default_factory=dict)
    prefix: str = "model."
    bundled: str = ""
    encoder: str = ""
    edit: Callable[[dict[str, Any], dict[str, Any]], None] | None = None

    def write(self, directory: Path) -> Any:
        """Write the checkpoint, and return its text model."""
        self.vocabulary(directory)
        tiny = tiny_config(self.family)
        entries = {key: value for key, value in tiny.to_dict().items() if key != "model_type"}
        entries |= {"vocab_size": vocabularies.SIZE, "rope_theta": 1e4, "rope_scaling": None} | self.settings
        model = _random_model(tiny.model_type, entries)
        tensors = {
            re.sub(r"\Amodel\.", self.prefix, name): tensor.contiguous()
            for name, tensor in revert_weight_conversion(model, model.state_dict()).items()
            if name != "lm_head.weight" or not entries.get("tie_word_embeddings")
        }
        if self.bundled:
            tensors[self.bundled] = torch.ones(32)
        if self.edit:
            self.edit(tensors, entries)
        whole = entries | {"text_config": entries, "architectures": [self.architecture], "model_type": tiny.model_type}
        if self.encoder:
            vision, processor = vision_model(self.encoder)
            own = {name: one.contiguous() for name, one in vision.state_dict().items() if ENCODER_KEY.search(name)}
            tensors |= {name.removeprefix("model." * (self.encoder == "mistral3")): one for name, one in own.items()}
            whole |= {"vision_config": vision.config.vision_config.to_dict(), "spatial_merge_size": 2}
            processor.looks.save_pretrained(directory)
        save_file(tensors, directory / "model.safetensors")
        (directory / "config.json").write_text(json.dumps(whole))
        return model


@cache
def vision_model(family):
    """Return a tiny vision model, with weights that all of Ollama's 16-bit types keep exactly, and its processor."""
    config, processor = config_of(family)
    config.vision_config.use_clipped_linears = config.vision_config.standardize = True
    model = AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
    generator = torch.Generator().manual_seed(0)
    for tensor in model.state_dict().values():
        tensor.copy_(torch.randint(-99, 99, tensor.shape, generator=generator) / 128)
    return model, processor


def _with_cross_attention(tensors, entries):
    """Insert a layer that only images use, and an embedding for them, as Llama 3.2 Vision has."""
    for name in sorted(tensors, reverse=True):
        if (found := re.search(r"layers\.(\d+)\.", name)) and (layer := int(found[1])) >= 1:
            tensors[name.replace(found[0], f"layers.{layer + 1}.")] = tensors.pop(name)
    for name in [name for name in tensors if "layers.0." in name and "self_attn" not in name]:
        tensors[name.replace("layers.0.", "layers.1.")] = tensors[name].clone()
    embeddings = "language_model.model.embed_tokens.weight"
    tensors[embeddings] = torch.cat([tensors[embeddings], tensors[embeddings][:8]])
    entries |= {"num_hidden_layers": entries["num_hidden_layers"] + 1, "cross_attention_layers": [1]}


def _random_model(model_type, entries):
    """Build a model whose norms vary, so that one in the wrong place shows."""
    own = {key: value for key, value in copy.deepcopy(entries).items() if key != "rope_scaling"}
    model_class, config = text_model(AutoConfig.for_model(model_type, **own), model_type)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = model_class._from_config(config, dtype=torch.float32).eval()
        randomize(model, 0)
        for name, parameter in model.named_parameters():
            if "norm" in name:
                parameter.data += 0.2 * torch.randn(parameter.shape)
    return model


def _in_mxfp4(tensors, _entries):
    """Give gpt-oss random experts in the published format. Ollama's converter does not handle any other."""
    generator = torch.Generator().manual_seed(0)
    for name in [name for name in tensors if name.endswith(("gate_up_proj", "down_proj"))]:
        experts, inputs, outputs = tensors.pop(name).shape
        blocks = (experts, outputs, inputs // 32)
        tensors[f"{name}_blocks"] = torch.randint(0, 256, (*blocks, 16), generator=generator, dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.full(blocks, 121, dtype=torch.uint8)


def _with_transposed_experts(tensors, _entries):
    """Store the experts as Qwen3-VL's published checkpoints do."""
    tensors |= {name: one.transpose(1, 2).contiguous() for name, one in tensors.items() if ".experts." in name}


def _built_in(name):
    return {"renderer": name, "parser": name}


def _turns(begin, middle, end):
    """Return a Modelfile with a template that writes each message as its role and its content between markers."""
    turn = f"{begin}{{{{ .Role }}}}{middle}{{{{ .Content }}}}{end}"
    return {"template": f"{{{{ range .Messages }}}}{turn}{{{{ end }}}}{begin}assistant{middle}"}


_CHATML = _turns("<|im_start|>", "\n", "<|im_end|>\n")
_GEMMA = {
    "template": "<start_of_turn>user\n{{ if .System }}{{ .System }} {{ end }}{{ .Prompt }}<end_of_turn>\n"
    "<start_of_turn>model\n{{ .Response }}<end_of_turn>\n"
}
_MISTRAL = {"template": "[INST] {{ if .System }}{{ .System }} {{ end }}{{ .Prompt }}[/INST] {{ .Response }}</s>"}

_QWEN_TOKENS = ("<|endoftext|>", "<|im_start|>", "<|im_end|>")
_QWEN_TAGS = ("<think>", "</think>", "<tool_call>", "</tool_call>", "<tool_response>", "</tool_response>")
_qwen2 = partial(byte_level, split="qwen2", control=_QWEN_TOKENS, eos_token="<|im_end|>")
_QWEN_IMAGES = ("<|vision_start|>", "<|vision_end|>", "<|image_pad|>", "<|video_pad|>")
_qwen3 = partial(_qwen2, control=_QWEN_TOKENS + _QWEN_IMAGES, defined=_QWEN_TAGS)
_qwen35 = partial(_qwen3, split="qwen35")
_coder = partial(_qwen2, defined=("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", *_QWEN_TAGS[2:4]))
_deepseek = partial(
    _qwen2,
    control=("<｜begin▁of▁sentence｜>", "<｜end▁of▁sentence｜>"),
    defined=("<｜User｜>", "<｜Assistant｜>", *_QWEN_TAGS[:2]),
    bos_token="<｜begin▁of▁sentence｜>",
    eos_token="<｜end▁of▁sentence｜>",
    add_bos_token=True,
)
_phi4 = partial(
    _qwen2, split="llama-bpe", control=(*_QWEN_TOKENS, "<|im_sep|>"), bos_token="<|endoftext|>", add_bos_token=False
)
_glm = partial(
    byte_level,
    split="llama-bpe",
    control=("<|endoftext|>", "[gMASK]", "<sop>", "<|system|>", "<|user|>", "<|assistant|>", "<|observation|>"),
    defined=(*_QWEN_TAGS, "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"),
    eos_token="<|endoftext|>",
)
_harmony = partial(
    byte_level,
    split="gpt-4o",
    control=("<|return|>", "<|start|>", "<|end|>", "<|message|>", "<|channel|>", "<|call|>"),
    eos_token="<|return|>",
)
_lfm2 = partial(
    _phi4,
    control=("<|startoftext|>", *_QWEN_TOKENS),
    defined=[f"<|tool_{part}_{end}|>" for part in ("list", "call", "response") for end in ("start", "end")],
    bos_token="<|startoftext|>",
    add_bos_token=True,
)
_llama3 = partial(
    byte_level,
    split="llama-bpe",
    control=("<|begin_of_text|>", "<|end_of_text|>", "<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"),
    bos_token="<|begin_of_text|>",
    eos_token="<|eot_id|>",
    add_bos_token=True,
)
_gemma = partial(
    sentence_piece,
    control=("<eos>", "<pad>", "<start_of_turn>", "<end_of_turn>"),
    has_prefix=False,
    bos_token="<bos>",
    eos_token="<eos>",
    pad_token="<pad>",
    add_bos_token=True,
)
_llama2 = partial(sentence_piece, has_prefix=True, bos_token="<s>", eos_token="</s>", add_bos_token=True)
_phi3 = partial(
    _llama2,
    control=("</s>", "<|system|>", "<|user|>", "<|assistant|>", "<|end|>"),
    pad_token="</s>",
    add_bos_token=False,
)
_MISTRAL_TOKENS = ("</s>", "[INST]", "[/INST]", "[TOOL_CALLS]", "[AVAILABLE_TOOLS]", "[/AVAILABLE_TOOLS]")
_mistral = partial(_llama2, control=_MISTRAL_TOKENS)
_tekken = partial(
    byte_level,
    split="tekken",
    control=("<s>", *_MISTRAL_TOKENS, "[ARGS]", "[IMG]", "[IMG_BREAK]", "[IMG_END]"),
    bos_token="<s>",
    eos_token="</s>",
    add_bos_token=True,
)

_NO_BIASES = {"mlp_bias": False, "attention_bias": False}
_LLAMA3_ROPE = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}
_LONG_ROPE = {"type": "longrope", "short_factor": [1.0, 1.5] * 4, "long_factor": [2.0, 3.0] * 4}
_WINDOW = {"sliding_window": 256}
"""It is longer than the prompts, because Ollama's own engine attends to one token more than the published models."""

_QWEN35_ROPE = {"rope_theta": 1e4, "partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1], "mrope_interleaved": True}
_QWEN35 = {"rope_parameters": _QWEN35_ROPE, "partial_rotary_factor": 0.5, "full_attention_interval": 4}
_VISION = {"prefix": "model.language_model.", "encoder": "qwen3_5_moe"}
_GEMMA4_VISION = {"prefix": "model.language_model.", "encoder": "gemma4"}
# Ollama assumes the published size of a head for these two.
_QWEN25_VL = {"hidden_size": 128, "head_dim": 128, "num_attention_heads": 1, "num_key_value_heads": 1}
_QWEN25_VL["rope_scaling"] = {"type": "mrope", "mrope_section": [16, 24, 24]}
_QWEN3_VL = {"head_dim": 128, "rope_scaling": {"rope_type": "default", "mrope_section": [24, 20, 20]}}
_YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 256, "truncate": False}
_GPT_OSS = _WINDOW | {"rope_scaling": _YARN, "initial_context_length": 256, "experts_per_token": 2}
_GPT_OSS["intermediate_size"] = 64
_GLM = {"first_k_dense_replace": 1, "n_group": 1}


def _gemma3(layers, **settings):
    types = ["full_attention" if layer % 6 == 5 else "sliding_attention" for layer in range(layers)]
    return {"num_hidden_layers": layers, "layer_types": types, "intermediate_size": 64, **_WINDOW, **settings}


SERVED = {
    "llama3.1": LibraryModel(
        "llama",
        "LlamaForCausalLM",
        _llama3,
        {"template": go.LLAMA_3},
        _NO_BIASES | {"rope_scaling": _LLAMA3_ROPE},
    ),
    "llama3.2-vision": LibraryModel(
        "llama",
        "MllamaForConditionalGeneration",
        _llama3,
        _turns("<|start_header_id|>", "<|end_header_id|>\n\n", "<|eot_id|>"),
        _NO_BIASES | {"rope_scaling": _LLAMA3_ROPE, "tie_word_embeddings": False},
        prefix="language_model.model.",
        edit=_with_cross_attention,
    ),
    "mistral": LibraryModel("llama", "LlamaForCausalLM", _mistral, {"template": go.MISTRAL}, _NO_BIASES),
    "llava": LibraryModel("llama", "LlamaForCausalLM", _mistral, _MISTRAL, _NO_BIASES),
    "phi4": LibraryModel("llama", "LlamaForCausalLM", _phi4, {"template": go.PHI_4}, _NO_BIASES),
    "ministral-3": LibraryModel(
        "ministral3",
        "Mistral3ForConditionalGeneration",
        _tekken,
        {"template": go.MINISTRAL, "parser": "ministral"},
        prefix="language_model.model.",
        encoder="mistral3",
    ),
    "qwen2.5": LibraryModel("qwen2", "Qwen2ForCausalLM", _qwen2, {"template": go.QWEN_2}),
    "qwen2.5-coder": LibraryModel("qwen2", "Qwen2ForCausalLM", _coder, {"template": go.CODER}),
    "qwen2.5vl": LibraryModel("qwen2", "Qwen2_5_VLForConditionalGeneration", _qwen3, _CHATML, _QWEN25_VL),
    "deepseek-r1": LibraryModel("qwen2", "Qwen2ForCausalLM", _deepseek, {"template": go.DEEPSEEK_R1}),
    # Ollama does not convert these two families. Their files come from llama.cpp, so only their prompts are in doubt.
    "qwen3": LibraryModel("qwen2", "Qwen2ForCausalLM", _qwen3, {"template": go.QWEN_3}),
    "qwen3-coder": LibraryModel("qwen2", "Qwen2ForCausalLM", _qwen3, _built_in("qwen3-coder")),
    "qwen3-vl": LibraryModel(
        "qwen3_vl_text",
        "Qwen3VLForConditionalGeneration",
        _qwen3,
        _built_in("qwen3-vl-thinking"),
        _QWEN3_VL,
        prefix="model.language_model.",
        encoder="qwen3_vl",
    ),
    "qwen3-vl:30b": LibraryModel(
        "qwen3_vl_moe_text",
        "Qwen3VLMoeForConditionalGeneration",
        _qwen3,
        _built_in("qwen3-vl-instruct"),
        _QWEN3_VL | {"norm_topk_prob": True, "num_experts": 8},
        edit=_with_transposed_experts,
        prefix="model.language_model.",
        encoder="qwen3_vl",
    ),
    "gpt-oss": LibraryModel(
        "gpt_oss", "GptOssForCausalLM", _harmony, {"template": go.HARMONY}, _GPT_OSS, edit=_in_mxfp4
    ),
    "glm-4.7-flash": LibraryModel("glm4_moe_lite", "Glm4MoeLiteForCausalLM", _glm, _built_in("glm-4.7"), _GLM),
    "lfm2": LibraryModel("lfm2", "Lfm2ForCausalLM", _lfm2, _built_in("lfm2")),
    "qwen3-next": LibraryModel("qwen3_next", "Qwen3NextForCausalLM", _qwen2, _CHATML, {"full_attention_interval": 4}),
    "qwen3.5": LibraryModel(
        "qwen3_5_text", "Qwen3_5ForConditionalGeneration", _qwen35, _built_in("qwen3.5"), _QWEN35, **_VISION
    ),
    "qwen3.5:35b": LibraryModel(
        "qwen3_5_moe_text", "Qwen3_5MoeForConditionalGeneration", _qwen35, _built_in("qwen3.5"), _QWEN35, **_VISION
    ),
    "gemma2": LibraryModel("gemma2", "Gemma2ForCausalLM", _gemma, _GEMMA),
    # Ollama tells Gemma 3's sizes apart by their numbers of layers, and corrects the settings of its first files.
    "gemma3:1b": LibraryModel(
        "gemma3_text", "Gemma3ForCausalLM", _gemma, {"template": GEMMA_3}, _gemma3(26, final_logit_softcapping=1.0)
    ),
    "gemma3:4b": LibraryModel(
        "gemma3_text",
        "Gemma3ForConditionalGeneration",
        _gemma,
        {"template": GEMMA_3},
        _gemma3(34, num_attention_heads=8, num_key_value_heads=4, max_position_embeddings=131_072),
        prefix="language_model.model.",
        bundled="multi_modal_projector.mm_soft_emb_norm.weight",
    ),
    "gemma4:e2b": LibraryModel(
        "gemma4_text-e2b",
        "Gemma4ForConditionalGeneration",
        vocabularies.gemma4,
        {"renderer": "gemma4-small", "parser": "gemma4"},
        _WINDOW | {"global_head_dim": 32, "vocab_size_per_layer_input": vocabularies.SIZE},
        **_GEMMA4_VISION,
    ),
    "gemma4:26b": LibraryModel(
        "gemma4_text",
        "Gemma4ForConditionalGeneration",
        vocabularies.gemma4,
        {"renderer": "gemma4-large", "parser": "gemma4"},
        _WINDOW | {"global_head_dim": 32, "num_global_key_value_heads": 1},
        **_GEMMA4_VISION,
    ),
    "phi3": LibraryModel(
        "phi3",
        "Phi3ForCausalLM",
        _phi3,
        _turns("<|", "|>\n", "<|end|>\n"),
        {"rope_scaling": _LONG_ROPE, "sliding_window": 2048, "max_position_embeddings": 2048},
    ),
}
