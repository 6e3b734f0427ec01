"""Record llama.cpp's log probabilities for the files of `headers.py`; see README.md."""

from __future__ import annotations

import json
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import xllamacpp

from tests.model.gguf_fixtures.headers import HEADERS, LENGTHS, PROMPT, RECORDED, TOKENS, write_float32


def logprobs_of(file: Path) -> list[list[float]]:
    """The log probabilities of `TOKENS` after each of the prompt's `LENGTHS`."""
    params = xllamacpp.CommonParams()
    params.model.path, params.n_ctx, params.n_parallel = str(file), 256, 1
    params.cache_type_k = params.cache_type_v = xllamacpp.ggml_type.GGML_TYPE_F32
    params.flash_attn_type = xllamacpp.llama_flash_attn_type.LLAMA_FLASH_ATTN_TYPE_DISABLED
    params.cpuparams.n_threads = params.cpuparams_batch.n_threads = 1
    params.hostnames, params.warmup, params.fit_params, params.verbosity = ["127.0.0.1"], False, False, 1
    server, rows = xllamacpp.Server(params), []
    for length in LENGTHS:
        request = {"prompt": PROMPT[:length], "max_tokens": 1, "n_probs": 1000, "cache_prompt": False}
        (answer,) = server.handle_completions({**request, "logit_bias": [[TOKENS[0], 100]]})["choices"]
        found = {one["id"]: one["logprob"] for one in answer["logprobs"]["content"][0]["top_logprobs"]}
        rows.append([round(found[token], 4) for token in TOKENS])
    return rows


def main(*names: str) -> None:
    recorded = json.loads(RECORDED.read_text())
    for name in names or HEADERS:
        # llama.cpp aborts its process if it cannot compute a file.
        with tempfile.TemporaryDirectory() as directory, ProcessPoolExecutor(1) as pool:
            recorded[name] = pool.submit(logprobs_of, write_float32(name, Path(directory) / "a.gguf")).result()
    lines = (f"{json.dumps(name)}: {json.dumps(recorded[name])}" for name in HEADERS if name in recorded)
    RECORDED.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
