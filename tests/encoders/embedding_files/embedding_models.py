"""Tiny embedding and reranking models with random weights, and what transformers computes for them."""

import json
import string

import gguf
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from tokenizers import processors
from transformers import (
    AutoConfig,
    AutoModel,
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    BertTokenizer,
)

from meshmoe.model.bundled import bundled_model_dir

HIDDEN = 32
TOKENS_MAX = 48
WORDS = ["the", "mesh", "node", "token", "##s"]
VOCABULARY = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS, *string.ascii_lowercase, ".", ","]
VOCABULARY += [f"##{letter}" for letter in string.ascii_lowercase if letter != "s"]
TEXTS = ["The mesh.", "Nodes, tokens and a Café", "a", "the node " * 12]


def make_model(directory, family="bert", *, pooling="mean", normalize=True, dense=False, dtype=torch.float32):
    """Save a model as sentence-transformers does. ``pooling="rerank"`` makes a cross-encoder."""
    directory.mkdir(parents=True)
    if family in ("qwen3", "gemma3_text"):
        tokenizer = AutoTokenizer.from_pretrained(bundled_model_dir())
        end = (tokenizer.eos_token, tokenizer.eos_token_id)
        tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(f"$A {end[0]}", None, [end])
        more = {"num_key_value_heads": 1, "head_dim": 16, "use_bidirectional_attention": True}
        more |= {"sliding_window": 8, "query_pre_attn_scalar": 16} if family == "gemma3_text" else {}
    else:
        tokenizer = BertTokenizer(vocab={token: number for number, token in enumerate(VOCABULARY)})
        more = {"bos_token_id": 2, "eos_token_id": 3, "cls_token_id": 2, "sep_token_id": 3, "num_labels": 1}
        if family not in ("bert", "nomic_bert"):
            tokenizer = BertTokenizer(vocab=tokenizer.vocab, model_input_names=["input_ids", "attention_mask"])
    tokenizer.model_max_length = TOKENS_MAX
    tokenizer.save_pretrained(directory)
    config = AutoConfig.for_model(
        family,
        vocab_size=len(tokenizer),
        hidden_size=HIDDEN,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=64,
        pad_token_id=0,
        **more,
    )
    model = (AutoModelForSequenceClassification if pooling == "rerank" else AutoModel).from_config(config)
    generator = torch.Generator().manual_seed(1)
    for parameter in model.parameters():
        parameter.data = 0.2 * torch.randn(parameter.shape, generator=generator) + 0.5 * (parameter.dim() == 1)
    model.to(dtype).save_pretrained(directory)
    if pooling == "rerank":
        return directory
    steps = {"Transformer": "", "Pooling": "1_Pooling"}
    write_json(directory / "1_Pooling" / "config.json", {"pooling_mode": pooling})
    if dense:
        steps["Dense"] = "2_Dense"
        write_json(directory / "2_Dense" / "config.json", {"activation_function": "torch.nn.modules.activation.Tanh"})
        weights = {"linear.weight": 0.1 * torch.randn(8, HIDDEN, generator=generator), "linear.bias": torch.ones(8)}
        save_file(weights, directory / "2_Dense" / "model.safetensors")
    if normalize:
        steps["Normalize"] = "3_Normalize"
    listed = [{"path": path, "type": f"sentence_transformers.models.{kind}"} for kind, path in steps.items()]
    write_json(directory / "modules.json", listed)
    return directory


def write_json(path, content):
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(content))


@torch.no_grad()
def hidden_states(directory, texts):
    """Each text's states, computed alone and in float32."""
    tokenizer, model = AutoTokenizer.from_pretrained(directory), AutoModel.from_pretrained(directory).float()
    return [model(**tokenizer(text, truncation=True, return_tensors="pt"))[0][0] for text in texts]


@torch.no_grad()
def logits(directory, query, documents):
    tokenizer = AutoTokenizer.from_pretrained(directory)
    model = AutoModelForSequenceClassification.from_pretrained(directory).float()
    return [model(**tokenizer(query, one, truncation=True, return_tensors="pt")).logits.item() for one in documents]


def write_gguf(directory, path, pooling_type, quantization=gguf.GGMLQuantizationType.F16, without=(), more=None):
    """Convert a model as llama.cpp does, with the gguf library's tensor names."""
    config = AutoConfig.from_pretrained(directory)
    architecture = {"bert": "BERT", "nomic_bert": "NOMIC_BERT", "qwen3": "QWEN3", "gemma3_text": "GEMMA_EMBEDDING"}[
        config.model_type
    ]
    writer = gguf.GGUFWriter(path, gguf.MODEL_ARCH_NAMES[gguf.MODEL_ARCH[architecture]])
    writer.add_block_count(2)
    writer.add_context_length(TOKENS_MAX)
    writer.add_embedding_length(HIDDEN)
    writer.add_feed_forward_length(64)
    writer.add_head_count(2)
    if pooling_type is not None:
        writer.add_pooling_type(pooling_type)
    is_gemma = architecture == "GEMMA_EMBEDDING"
    if is_gemma:
        writer.add_sliding_window(json.loads((directory / "config.json").read_text())["sliding_window"])
        writer.add_rope_freq_base(1e6)
    elif architecture != "BERT":
        writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
    (_add_decoder_metadata if "BERT" not in architecture else _add_encoder_metadata)(writer, directory, config)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH[architecture], 2)
    with safe_open(directory / "model.safetensors", "np") as file:
        for key in file.offset_keys():
            name = {"bert.pooler.dense": "cls", "classifier": "cls.output"}.get(key.rpartition(".")[0])
            if is_gemma:
                name = names.get_name("model." + key.rpartition(".")[0])
            name = name or names.get_name(key.removeprefix("bert.").rpartition(".")[0])
            if name is None or name in without:
                continue
            numbers = file.get_tensor(key) + (is_gemma and name.endswith("norm"))
            kind = quantization if numbers.ndim == 2 and len(numbers) > 2 else gguf.GGMLQuantizationType.F32
            stored = gguf.quantize(numbers.squeeze(0) if numbers.shape == (1, HIDDEN) else numbers, kind)
            writer.add_tensor(f"{name}.{key.rpartition('.')[2]}", stored, raw_dtype=kind)
    if more is not None:
        more(writer)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _add_encoder_metadata(writer, _directory, config):
    writer.add_layer_norm_eps(config.layer_norm_eps)
    writer.add_causal_attention(False)
    writer.add_tokenizer_model("bert")
    writer.add_token_list([*VOCABULARY[:5], *(one[2:] if "##" in one else f"▁{one}" for one in VOCABULARY[5:])])
    writer.add_token_types([3] * 5 + [1] * (len(VOCABULARY) - 5))
    writer.add_unk_token_id(1)
    writer.add_bos_token_id(2)
    writer.add_sep_token_id(3)


def _add_decoder_metadata(writer, directory, config):
    writer.add_head_count_kv(1)
    writer.add_key_length(16)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    tokenizer = AutoTokenizer.from_pretrained(directory)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokenizer.convert_ids_to_tokens(list(range(len(tokenizer)))))
    writer.add_token_merges(list(map(" ".join, json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"])))
    writer.add_eos_token_id(tokenizer.eos_token_id)
    writer.add_add_eos_token(True)


PAIR = "<Instruct>: {}\n<Query>: {}\n<Document>: {}\nThe answer is\n\n"
YES, NO = 7, 11


def make_language_reranker(directory, *, tied):
    """Save a language model that reranks, in the layout of Qwen3-Reranker."""
    make_model(directory, "qwen3")
    config = AutoConfig.from_pretrained(directory, tie_word_embeddings=tied, initializer_range=0.2)
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(directory)
    role = '{{{{ messages | selectattr("role", "eq", "{}") | map(attribute="content") | first }}}}'.format
    (directory / "chat_template.jinja").write_text(PAIR.format(*map(role, ("system", "query", "document"))) + "\n")
    steps = {"base.modules.Transformer": "", "cross_encoder.modules.LogitScore": "1_LogitScore"}
    listed = [{"path": path, "type": f"sentence_transformers.{kind}"} for kind, path in steps.items()]
    logits = {"method": "forward", "method_output_name": "logits"}
    files = {
        "modules.json": listed,
        "1_LogitScore/config.json": {"true_token_id": YES, "false_token_id": NO},
        "config_sentence_transformers.json": {
            "model_type": "CrossEncoder",
            "prompts": {"query": "Find"},
            "default_prompt_name": "query",
        },
        "sentence_bert_config.json": {
            "transformer_task": "text-generation",
            "modality_config": {"text": logits, "message": {**logits, "format": "flat"}},
            "module_output_name": "causal_logits",
        },
    }
    for name, content in files.items():
        write_json(directory / name, content)
    return directory


def as_pickle(directory):
    """Replace a model's safetensors with a pytorch_model.bin whose tensors are views of one storage."""
    tensors = load_file(directory / "model.safetensors")
    parts = torch.cat([one.flatten() for one in tensors.values()]).split([one.numel() for one in tensors.values()])
    views = {key: part.view(one.shape) for (key, one), part in zip(tensors.items(), parts, strict=True)}
    torch.save(views | {"embeddings.position_ids": torch.arange(64).expand(1, -1)}, directory / "pytorch_model.bin")
    (directory / "model.safetensors").unlink()
