/* Token mixers: the part of a layer through which a token depends on earlier ones. Each mixer reads `normed` (and its
 * quantized copy in `q8`), and writes a hidden-size output to `sum`. ../layers.h puts their steps together.
 *
 *     attention.h        softmax attention with RoPE and the KV cache, and multi-head latent attention (MLA)
 *     codes.h            the rounding and the KV records of integer attention, shared with GPUs
 *     integer_attention.h, float_attention.h, tiles.h
 *                        the CPU kernels of attention.h, for a rounded and for a float32 KV cache
 *     relative.h         attention with a relative position bias and convolved keys and values (Inkling 2)
 *     recurrence.h       linear attention and state space models, with a state instead of a KV cache
 *     sparse.h           MLA over the top-k tokens that an indexer selects (DeepSeek-V3.2)
 *     compressed.h       attention over entries that each compress several tokens (DeepSeek-V4)
 *     sparse_qsa.h       attention over the top-k blocks of tokens (Qwen4)
 *     sparse_grouped.h   the same, but each group of heads selects its own blocks (MiniMax-M3) */
#pragma once
#include "attention/attention.h"
#include "attention/recurrence.h"
