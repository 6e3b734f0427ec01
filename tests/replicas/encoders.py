"""Writes embedding models of published shapes with random F16 weights, for `meshmoe bench http --row embed`.

Usage: python -m tests.replicas.encoders DIRECTORY
"""

import re
import string
import sys
from collections import Counter
from pathlib import Path
from pydoc_data.topics import topics

import gguf
import numpy as np

VOCABULARY_SIZE = 30522
SHAPES = {
    "minilm": ("bert", 6, 384, 12, 1536, 512),
    "nomic": ("nomic-bert", 12, 768, 12, 3072, 2048),
}
"""The architecture, layers, hidden size, heads, MLP width and context of all-MiniLM-L6-v2 and nomic-embed-text-v1.5."""


def _vocabulary():
    """Return WordPiece tokens as GGUF spells them, with BERT's special ids and the words of the benchmark's texts."""
    special = ["[PAD]", *(f"[unused{number}]" for number in range(99)), "[UNK]", "[CLS]", "[SEP]", "[MASK]"]
    letters = string.ascii_lowercase + string.digits
    words = Counter(re.findall("[a-z]{2,}", " ".join(topics.values()).lower()))
    starts = [*letters, *string.punctuation, *(word for word, _ in words.most_common())]
    tokens = [*special, *letters, *(f"\u2581{start}" for start in starts)]
    tokens += [f"[unused{number}]" for number in range(len(tokens), VOCABULARY_SIZE)]
    return tokens, [3 if token.startswith("[") else 1 for token in tokens]


def write_replica(path, architecture, layers, hidden, heads, width, context):
    random = np.random.default_rng(0)
    is_bert = architecture == "bert"
    writer = gguf.GGUFWriter(path, architecture)
    writer.add_block_count(layers)
    writer.add_context_length(context)
    writer.add_embedding_length(hidden)
    writer.add_feed_forward_length(width)
    writer.add_head_count(heads)
    writer.add_layer_norm_eps(1e-12)
    writer.add_causal_attention(False)
    writer.add_pooling_type(gguf.PoolingType.MEAN)
    if not is_bert:
        writer.add_rope_freq_base(1000.0)
    tokens, kinds = _vocabulary()
    writer.add_tokenizer_model("bert")
    writer.add_token_list(tokens)
    writer.add_token_types(kinds)
    writer.add_token_type_count(2)

    def add(name, *shape, dtype=np.float32):
        writer.add_tensor(name, (random.standard_normal(shape, np.float32) / shape[-1] ** 0.5).astype(dtype))

    def add_norm(name):
        writer.add_tensor(f"{name}.weight", np.ones(hidden, np.float32))
        add(f"{name}.bias", hidden)

    add("token_embd.weight", VOCABULARY_SIZE, hidden, dtype=np.float16)
    add("token_types.weight", 2, hidden)
    add_norm("token_embd_norm")
    linears = {"attn_output": (hidden, hidden), "ffn_up": (width, hidden), "ffn_down": (hidden, width)}
    if is_bert:
        add("position_embd.weight", context, hidden)
        linears |= {f"attn_{part}": (hidden, hidden) for part in "qkv"}
    else:
        linears |= {"attn_qkv": (3 * hidden, hidden), "ffn_gate": (width, hidden)}
    for layer in range(layers):
        add_norm(f"blk.{layer}.attn_output_norm")
        add_norm(f"blk.{layer}.layer_output_norm")
        for name, shape in linears.items():
            add(f"blk.{layer}.{name}.weight", *shape, dtype=np.float16)
            if is_bert:
                add(f"blk.{layer}.{name}.bias", shape[0])
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    directory.mkdir(parents=True, exist_ok=True)
    for name, shape in SHAPES.items():
        write_replica(directory / f"{name}.gguf", *shape)
