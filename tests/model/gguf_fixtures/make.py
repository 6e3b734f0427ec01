"""Write the GGUF files beside this one; see README.md."""

from __future__ import annotations

import copy
import json
import string
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from known import FIXTURES, known_table, known_weight
from published_form import as_published, as_written, with_mtp
from settings import CONFIGS, SMALL
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoConfig, PreTrainedTokenizerFast
from variants import VARIANTS

from meshmoe.model.architecture import text_model

_OTHERWISE = (
    "architectures",
    "dtype",
    "full_attention_interval",
    "linear_attn_config",
    "mla_use_nope",
    "moe_router_activation_func",
    "num_nextn_predict_layers",
    "ngram_vocab_size_base",
    "split_ngram_parts",
    "transformers_version",
)
"""What a file's configuration says in other words."""


def tokenizer() -> Any:
    """Printable characters, and one merge."""
    characters = sorted({*string.ascii_lowercase, *string.digits, *string.ascii_uppercase, ".", ",", "\u0120"})
    tokens = ["<pad>", "<s>", "</s>", *characters, "th", "the"]
    tokenizer = Tokenizer(models.BPE(vocab={t: i for i, t in enumerate(tokens)}, merges=[("t", "h"), ("th", "e")]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    wrapper: Any = PreTrainedTokenizerFast
    whole = wrapper(tokenizer_object=tokenizer, pad_token="<pad>", bos_token="<s>", eos_token="</s>")
    whole.chat_template = "{% for m in messages %}{{ m['content'] }}{% endfor %}"
    return whole


def main(sources: str, quantize: str, *files: str) -> None:
    sys.path[:0] = [sources, f"{sources}/gguf-py"]
    import convert_hf_to_gguf
    from conversion.base import ModelBase, TextModel
    from conversion.deepseek import DeepseekV32Model
    from conversion.gemma import Gemma4Model
    from conversion.glm import Glm4Model, Glm4MoeLiteModel, Glm4MoeModel, GlmMoeDsaModel
    from conversion.hunyuan import HunYuanMoEModel
    from conversion.muse_glimmer import MuseGlimmerModel
    from conversion.phi import Phi3MiniModel

    # It knows tokenizers by what they make of a text; ours is nobody's.
    TextModel.get_vocab_base_pre = lambda *_: "gpt-2"
    for own in ("_set_vocab_sentencepiece", "_set_vocab_glm"):
        setattr(TextModel, own, lambda model: model._set_vocab_gpt2())
    glm = (Glm4Model, Glm4MoeLiteModel, Glm4MoeModel, GlmMoeDsaModel)
    for kind in (DeepseekV32Model, Gemma4Model, HunYuanMoEModel, MuseGlimmerModel, Phi3MiniModel, *glm):
        kind.set_vocab = lambda model: model._set_vocab_gpt2()
    read = ModelBase.load_hparams
    ModelBase.load_hparams = staticmethod(lambda path, *_, **__: as_written(path) or read(path, False))
    for file, family in FIXTURES.items():
        if files and file not in files:
            continue
        settings = {**SMALL, **CONFIGS.get(family, {}), **VARIANTS.get(file, {})}
        model_class, config = text_model(AutoConfig.for_model(family, **copy.deepcopy(settings)), family)
        configs = Path(__file__).with_name("configs.json")
        told = {name: value for name, value in config.to_diff_dict().items() if name not in _OTHERWISE}
        configs.write_text(json.dumps({**json.loads(configs.read_text()), file: told}, indent=1, sort_keys=True) + "\n")
        model: Any = model_class._from_config(config, dtype=torch.float32)
        for name, parameter in model.named_parameters():
            parameter.data = torch.from_numpy(known_weight(name, tuple(parameter.shape)))
        for name, table in model.named_buffers():
            if name.endswith("tid2eid"):
                table.copy_(known_table(table.shape))
        with tempfile.TemporaryDirectory() as directory:
            model.save_pretrained(directory)
            tokenizer().save_pretrained(directory)
            as_published(family, Path(directory), settings)
            if family == "granitemoehybrid":  # the converter knows the published name
                path = Path(directory) / "config.json"
                path.write_text(path.read_text().replace('"full_attention"', '"attention"'))
            if file == "qwen35moe-Q4_0":
                with_mtp(Path(directory), model.config)
            lacks_mtp = family.startswith(("qwen3_next", "qwen4", "qwen3_5")) and file != "qwen35moe-Q4_0"
            options = ["--no-mtp"] if lacks_mtp else []
            options += ["--fuse-gate-up-exps", "--fuse-qkv"] if file.startswith("joint") else []
            kind = {"MXFP4": "MXFP4_MOE"}.get(file.rpartition("-")[2], file.rpartition("-")[2])
            target = Path(__file__).with_name(f"{file}.gguf")
            if kind == "Q8_0":
                sys.argv = ["", directory, *options, "--outtype", "q8_0", "--outfile", str(target)]
                convert_hf_to_gguf.main()
                continue
            sys.argv = ["", directory, *options, "--outtype", "f32", "--outfile", f"{directory}/whole.gguf"]
            convert_hf_to_gguf.main()
            subprocess.run([quantize, f"{directory}/whole.gguf", target, kind], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
