/* Mixers: the part of a layer that lets a token see those before it. Each reads `normed`, which is quantised in `q8`,
 * too, and writes its outputs, as wide as the model, to `sum`. layers.h puts them together.
 *
 *     attention/attention.h   softmax attention with RoPE and the KV cache, and multi-head latent attention (MLA)
 *     attention/recurrence.h  linear attention and state space models: a state instead of keys and values
 *     attention/sparse.h      MLA that sees the top-k tokens of an indexer (DeepSeek-V3.2)
 *     attention/compressed.h  attention to entries that are made of several tokens (DeepSeek-V4)
 *     attention/sparse_qsa.h      attention to the top-k blocks of tokens (Qwen4)
 *     attention/sparse_grouped.h      the same, where each group of heads picks for itself (MiniMax-M3) */
#pragma once
#include "attention/attention.h"
#include "attention/recurrence.h"
