"""A plain numpy reference for the C library: each kind of attention and recurrent layer, the router and the experts.

Attention here is that of a float32 KV cache. In other dtypes, `meshmoe.native.reference_codes.integer_attention` takes
the place of `float_attention`.

Read this first, then the functions with the same names in ``source/``. Sums are taken in the order written here, and
every multiply-add is fused (`fma`), so each function matches the library bit for bit. Only tests use this module.

Arguments common to all layers:
    x: The hidden states of one sequence from its start, float32 ``[tokens, hidden]``.
    w: The layer's weights, named as in ``source/model.h``. A matrix is ``[outputs, inputs]``.
    eps: The epsilon of the norms.
    cos, sin: The RoPE tables, ``[tokens, rotary dim]``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

type Floats = NDArray[np.float32]
type Weights = Mapping[str, Any]

_CHUNK = 256
"""Float32 attention sums values in chunks of this many positions, then combines the chunks in order."""

LANES = 16
"""A sum over a vector is split into this many interleaved partial sums, or lanes."""

# -- elementwise functions ----------------------------------------------------------------------------------------


def fma(a: Any, b: Any, c: Any) -> Floats:
    """``a b + c``, rounded once.

    A float64 holds the product exactly. Rounding the float64 sum to odd makes the second rounding, to float32, correct
    (Boldo and Melquiond 2008, "Emulation of a FMA").
    """
    a, b, c = (np.asarray(one, np.float32).astype(np.float64) for one in (a, b, c))
    product = a * b
    found = np.asarray(product + c)
    other = found - product
    lost = (product - (found - other)) + (c - other)
    bits = found.view(np.int64)
    to_odd = np.where((lost > 0) == (found > 0), 1, -1) * ((lost != 0) & (bits % 2 == 0))
    return np.asarray(bits + to_odd).view(np.float64).astype(np.float32)


def exp(x: Any) -> Floats:
    """e^x, computed as 2^n times a polynomial (Cephes' expf). Returns 0 below -87."""
    x = np.asarray(x, np.float32)
    inside = np.clip(x, -87, 88)
    n = fma(inside, 1.44269504, 12582912) - np.float32(12582912)  # adding 1.5 * 2^23 rounds to an integer
    r = fma(n, 2.12194440e-4, fma(n, -0.693359375, inside))
    p: Any = 1.9875691500e-4
    for factor in (1.3981999507e-3, 8.3334519073e-3, 4.1665795894e-2, 1.6666665459e-1, 5.0000001201e-1):
        p = fma(p, r, factor)
    found = (fma(p, r * r, r) + np.float32(1)) * np.ldexp(np.float32(1), n.astype(np.int32))
    return np.where(x < -87, np.float32(0), found)


def sigmoid(x: Any) -> Floats:
    """1 / (1 + e^-x), elementwise."""
    return np.float32(1) / (np.float32(1) + exp(-x))


def silu(x: Floats) -> Floats:
    """x sigmoid(x), elementwise."""
    return x * sigmoid(x)


def _softplus(x: Floats) -> Floats:
    """log(1 + e^x), with Kahan's correction for the rounding error of 1 + e^x."""
    e = exp(x)
    whole = np.float32(1) + e
    lost = whole - np.float32(1)
    corrected = log(whole) * (e / np.where(lost == 0, np.float32(1), lost))
    return np.where(x > 20, x, np.where(lost == 0, e, corrected))


def log(x: Floats) -> Floats:
    """The natural logarithm of normal numbers above 0 (Cephes' logf)."""
    fraction, exponent = np.frexp(x)  # x = fraction 2^exponent, fraction in [0.5, 1)
    low = fraction <= np.float32(0.70710677)
    r = np.where(low, fraction * np.float32(2), fraction) - np.float32(1)
    n = (exponent - low).astype(np.float32)
    z = r * r
    p: Any = 7.0376836292e-2
    for factor in (
        *(-1.1514610310e-1, 1.1676998740e-1, -1.2420140846e-1, 1.4249322787e-1),
        *(-1.6668057665e-1, 2.0000714765e-1, -2.4999993993e-1, 3.3333331174e-1),
    ):
        p = fma(p, r, factor)
    p = fma(n, -2.12194440e-4, p * r * z) - np.float32(0.5) * z
    return fma(n, 0.693359375, r + p)


# -- vectors ------------------------------------------------------------------------------------------------------


def _lane_sum(terms: Sequence[Any] | Floats) -> Floats:
    """Add 16 lanes, ``[16, ...]``, in a fixed tree order."""
    s = [terms[i] + terms[i + 8] for i in range(8)]
    s = [s[i] + s[i + 4] for i in range(4)]
    return np.asarray((s[0] + s[2]) + (s[1] + s[3]))


def lane_dot(x: Floats, y: Floats) -> Floats:
    """Dot products over the last axis, with element i accumulated in lane i % 16."""
    x, y = np.broadcast_arrays(x, y)
    size = x.shape[-1]
    lanes: list[Any] = [np.zeros(x.shape[:-1], np.float32) for _ in range(LANES)]
    for i in range(size):
        lanes[i % LANES] = fma(x[..., i], y[..., i], lanes[i % LANES])
    return _lane_sum(lanes)


def linear(x: Floats, matrix: Floats) -> Floats:
    """``W x`` for each row, accumulating the inputs in order (`matmul_float`)."""
    y = np.zeros((*x.shape[:-1], len(matrix)), np.float32)
    for i in range(x.shape[-1]):
        y = fma(x[..., i, None], matrix[:, i], y)
    return y


def quantize(x: Floats) -> tuple[NDArray[np.int32], Floats]:
    """Quantize rows to 8 bits. Returns ``[rows, blocks, 32]`` codes and a scale per block (`quantize_row`)."""
    blocks = x.reshape(len(x), -1, 32)
    highest = np.abs(blocks).max(-1)
    codes = np.rint(blocks * (np.float32(127) / highest)[..., None]).astype(np.int32)
    return codes, highest / np.float32(127)


def linear_q8_0(x: Floats, codes: NDArray[np.int8], scales: Floats) -> Floats:
    """``W x`` for Q8_0 weights ``[outputs, blocks, 32]``, with integer sums within a block (`matmul_quantized`)."""
    inputs, input_scales = quantize(x)
    y = np.zeros((len(x), len(codes)), np.float32)
    for b in range(codes.shape[1]):
        products = inputs[:, b] @ codes[:, b].astype(np.int32).T
        y = fma(products, scales[:, b] * input_scales[:, b, None], y)
    return y


def rms_norm(x: Floats, weight: Floats | None, eps: float) -> Floats:
    """RMSNorm over the last axis."""
    factor = np.float32(1) / np.sqrt(lane_dot(x, x) / np.float32(x.shape[-1]) + np.float32(eps))
    normed = x * factor[..., None]
    return np.asarray(normed if weight is None else normed * weight)


def _apply_rope(x: Floats, cos: Floats, sin: Floats) -> Floats:
    """Apply RoPE to the leading dimensions of ``[tokens, heads, dim]``, pairing dimension i with i + half."""
    rotary = cos.shape[-1]
    half = rotary // 2
    low, high, rest = np.split(x, [half, rotary], -1)
    cos = cos[:, None]
    sin = sin[:, None]
    return np.concatenate(
        [
            fma(low, cos[..., :half], -(high * sin[..., :half])),
            fma(high, cos[..., half:], low * sin[..., half:]),
            rest,
        ],
        -1,
    )


# -- attention ----------------------------------------------------------------------------------------------------


def causal(scores: Floats) -> Floats:
    """Apply the causal mask to ``[tokens, tokens]`` scores."""
    return np.where(np.tril(np.ones(scores.shape, bool)), scores, np.float32(-np.inf))


def _softmax_attention(scores: Floats, values: Floats, sinks: Floats | None = None) -> Floats:
    """``softmax(scores) values`` for rows of scores. Masked positions have a score of -inf.

    This is an online softmax over chunks (FlashAttention, arXiv 2205.14135): when a chunk raises the maximum score, the
    running sums are rescaled. An attention sink is a score without a value.
    """
    rows = len(scores)
    out = np.zeros((rows, values.shape[1]), np.float32)
    total = np.zeros(rows, np.float32)
    row_max = np.full(rows, -np.inf, np.float32)
    for begin in range(0, scores.shape[1], _CHUNK):
        chunk = scores[:, begin : begin + _CHUNK]
        new_max = np.maximum(row_max, chunk.max(1))
        weights = exp(chunk - new_max[:, None])
        rescale = exp(row_max - new_max)
        lanes: list[Any] = [np.zeros(rows, np.float32) for _ in range(LANES)]
        chunk_out = np.zeros_like(out)
        for i in range(weights.shape[1]):
            lanes[i % LANES] = lanes[i % LANES] + weights[:, i]
            chunk_out = fma(weights[:, i, None], values[begin + i], chunk_out)
        total = fma(total, rescale, _lane_sum(lanes))
        out = fma(out, rescale[:, None], chunk_out)
        row_max = new_max
    if sinks is not None:
        new_max = np.maximum(row_max, sinks)
        rescale = exp(row_max - new_max)
        out = out * rescale[:, None]
        total = fma(total, rescale, exp(sinks - new_max))
    return out / total[:, None]


def float_attention(q: Floats, k: Floats, v: Floats | int, *, sinks: Floats | None = None) -> Floats:
    """Attention of queries that see all keys. A number for ``v`` makes that many dimensions of a key its value."""
    if isinstance(v, int):
        return _softmax_attention(lane_dot(q[:, None], k), k[:, :v], sinks)
    return _softmax_attention(linear(q, k), v, sinks)


def _project_heads(
    x: Floats, w: Weights, cos: Floats, sin: Floats, eps: float, head_dim: int
) -> tuple[Floats, Floats, Floats]:
    """Return Q, K and V as ``[tokens, heads, dim]``. The queries include the attention scale."""
    q, k, v = (linear(x, w[name]).reshape(len(x), -1, head_dim) for name in "qkv")
    q = _apply_rope(rms_norm(q, w["q_norm"], eps), cos, sin) * np.float32(head_dim**-0.5)
    return q, _apply_rope(rms_norm(k, w["k_norm"], eps), cos, sin), v


def attention(x: Floats, w: Weights, cos: Floats, sin: Floats, eps: float, head_dim: int) -> Floats:
    """Grouped-query attention, as in transformers' Qwen3MoeAttention. Returns ``x`` plus the attention output."""
    q, k, v = _project_heads(rms_norm(x, w["in_norm"], eps), w, cos, sin, eps, head_dim)
    group = q.shape[1] // k.shape[1]
    heads = [_softmax_attention(causal(linear(q[:, h], k[:, h // group])), v[:, h // group]) for h in range(q.shape[1])]
    return x + linear(np.concatenate(heads, 1), w["o"])


def block_sparse_attention(
    x: Floats,
    w: Weights,
    cos: Floats,
    sin: Floats,
    eps: float,
    head_dim: int,
    rate: int,
    picks: int,
    attend: Callable[..., Floats] = float_attention,
) -> Floats:
    """Sparse attention over blocks of ``rate`` tokens (Qwen4). Takes a normalized ``x``, and adds no residual.

    A token attends to the ``picks`` blocks with the highest index scores, and to the tokens after the last full block.
    """
    q, k, v = _project_heads(x, w, cos, sin, eps, head_dim)
    group = q.shape[1] // k.shape[1]
    scores = _index_scores(x, w, cos, sin, eps, rate)
    out = np.zeros_like(q)
    for t in range(len(x)):
        blocks = (t + 1) // rate  # Full blocks only.
        best = np.sort(np.argsort(-scores[t, :blocks], kind="stable")[:picks])
        seen = np.concatenate([(best[:, None] * rate + np.arange(rate)).ravel(), np.arange(blocks * rate, t + 1)])
        for h in range(k.shape[1]):
            heads = slice(h * group, (h + 1) * group)
            out[t, heads] = attend(q[t, heads], k[seen, h], v[seen, h])
    return linear(out.reshape(len(x), -1) * sigmoid(linear(x, w["gate"])), w["o"])


def _index_scores(x: Floats, w: Weights, cos: Floats, sin: Floats, eps: float, rate: int) -> Floats:
    """Return the indexer's ``[tokens, blocks]`` relevance scores, summed over its heads.

    A block's key is the mean of its tokens' keys, with RoPE at the position of its first token.
    """
    key = linear(x, w["index_k"])
    size = key.shape[1]
    whole = len(x) // rate
    total = np.zeros((whole, size), np.float32)
    for i in range(rate):
        total = total + key[i : whole * rate : rate]
    first = slice(0, whole * rate, rate)
    keys = _apply_rope(rms_norm(total / np.float32(rate), w["index_k_norm"], eps)[:, None], cos[first], sin[first])[
        :, 0
    ]
    q = _apply_rope(rms_norm(linear(x, w["index_q"]).reshape(len(x), -1, size), w["index_q_norm"], eps), cos, sin)
    scores = np.zeros((len(x), whole), np.float32)
    for h in range(q.shape[1]):
        scores = fma(np.float32(size**-0.5), np.maximum(lane_dot(q[:, None, h], keys), 0), scores)
    return scores


def latent_attention(x: Floats, w: Weights, cos: Floats, sin: Floats, eps: float, scale: float) -> Floats:
    """Multi-head latent attention (DeepSeek-V2, arXiv 2405.04434), with W_UK and W_UV absorbed.

    Each token has one latent and one RoPE key, shared by all heads. ``w["w_uk"]`` has a matrix per head that projects
    the query into the latent space, and ``w["w_uv"]`` has one that projects the attended latent to a value.
    """
    heads = len(w["w_uk"])
    size = w["k_norm"].shape[0]
    normed = rms_norm(x, w["in_norm"], eps)
    low = rms_norm(linear(normed, w["q_in"]), w["q_in_norm"], eps) if "q_in" in w else normed
    queries = linear(low, w["q"]).reshape(len(x), heads, -1)
    latent, shared = np.split(linear(normed, w["k"]), [size], 1)
    latent = rms_norm(latent, w["k_norm"], eps)
    keys = np.concatenate([latent, _apply_rope(shared[:, None], cos, sin)[:, 0]], 1)
    found = []
    for h in range(heads):
        own, rotated = np.split(queries[:, h], [w["w_uk"][h].shape[1]], 1)
        rotated = _apply_rope(rotated[:, None], cos, sin)[:, 0]
        query = np.concatenate([linear(own, w["w_uk"][h]), rotated], 1) * np.float32(scale)
        found.append(linear(_softmax_attention(causal(lane_dot(query[:, None], keys)), latent), w["w_uv"][h]))
    return x + linear(np.concatenate(found, 1), w["o"])


def compress(vectors: Floats, gates: Floats, bias: Floats, norm: Floats, eps: float, rate: int) -> Floats:
    """Compress every ``rate`` tokens into one entry: a softmax-weighted mean of their vectors, per dimension.

    If the vectors are twice as wide as the entries, an entry also includes the first halves of the previous ``rate``.
    """
    size = norm.shape[0]
    entries = []
    for end in range(rate, len(vectors) + 1, rate):
        parts = [(at, at - (end - rate), vectors.shape[1] - size) for at in range(end - rate, end)]
        if vectors.shape[1] > size and end > rate:
            parts = [(at, at - (end - 2 * rate), 0) for at in range(end - 2 * rate, end - rate)] + parts
        scores = np.stack([gates[at, half : half + size] + bias[j, half : half + size] for at, j, half in parts])
        entry = np.zeros(size, np.float32)
        total = np.zeros(size, np.float32)
        for weight, (at, _, half) in zip(exp(scores - scores.max(0)), parts, strict=True):
            total = total + weight
            entry = fma(weight, vectors[at, half : half + size], entry)
        entries.append(entry / total)
    return rms_norm(np.stack(entries), norm, eps)


def compressed_attention(
    x: Floats,
    w: Weights,
    cos: Floats,
    sin: Floats,
    eps: float,
    scale: float,
    window: int,
    rate: int,
    attend: Callable[..., Floats] = float_attention,
) -> Floats:
    """Compressed attention (DeepSeek-V4) without top-k selection of entries. Adds no residual.

    A token attends to the last ``window`` tokens, and to one entry per ``rate`` tokens. Each serves as both key and
    value, and RoPE applies to the trailing dimensions. ``w["entry"]`` has the vector and gate matrices, then the bias
    and norm for `compress`. ``w["w_uv"]`` has a matrix for each group of heads.
    """

    def rope(heads: Floats, cos: Floats, sin: Floats) -> Floats:
        still, rotated = np.split(heads, [heads.shape[-1] - cos.shape[-1]], -1)
        return np.concatenate([still, _apply_rope(rotated, cos, sin)], -1)

    normed = rms_norm(x, w["in_norm"], eps)
    size = w["k_norm"].shape[0]
    half = cos.shape[1] // 2
    low = rms_norm(linear(normed, w["q_in"]), w["q_in_norm"], eps)
    queries = rope(rms_norm(linear(low, w["q"]).reshape(len(x), -1, size), None, eps), cos, sin) * np.float32(scale)
    keys = rope(rms_norm(linear(normed, w["k"]), w["k_norm"], eps)[:, None], cos, sin)[:, 0]
    kv, gate, bias, norm = w["entry"]
    entries = compress(linear(normed, kv), linear(normed, gate), bias, norm, eps, rate)
    first = slice(0, len(entries) * rate, rate)  # An entry has the position of its first token.
    entries = rope(entries[:, None], cos[first], sin[first])[:, 0]
    out = np.zeros_like(queries)
    for t in range(len(x)):
        seen = np.concatenate([keys[max(0, t + 1 - window) : t + 1], entries[: (t + 1) // rate]])
        out[t] = attend(queries[t], seen, size, sinks=w["sinks"])
    still, low, high = np.split(out, [size - 2 * half, size - half], -1)  # The values are keys, so undo their RoPE.
    cos = cos[:, None, :half]
    sin = sin[:, None, :half]
    pairs = np.stack([fma(low, cos, high * sin), fma(high, cos, -(low * sin))], -1)
    grouped = np.concatenate([still, pairs.reshape(*low.shape[:2], -1)], -1).reshape(len(x), len(w["w_uv"]), -1)
    return linear(np.concatenate([linear(grouped[:, g], m) for g, m in enumerate(w["w_uv"])], 1), w["o"])


# -- hyper-connections --------------------------------------------------------------------------------------------


def read_streams(streams: Floats, w: Weights, eps: float, floor: float, rounds: int) -> tuple[Floats, Floats, Floats]:
    """Manifold-constrained hyper-connections (arXiv 2512.24880): combine the residual streams into a sublayer's input.

    A token has n residual streams, ``[tokens, n, hidden]``. One matrix computes from them n read weights, n write
    weights and an n by n mixing matrix.

    Returns:
        The sublayer's input, then the ``[tokens, n]`` write weights and the ``[tokens, n, n]`` mixing matrix for
        `write_streams`.
    """
    tokens, n, _ = streams.shape
    flat = streams.reshape(tokens, -1)
    one = np.float32(1)
    factor = one / np.sqrt(lane_dot(flat, flat) / np.float32(flat.shape[1]) + np.float32(eps))
    scale = np.repeat(w["scale"], [n, n, n * n])
    read, write, mix = np.split(fma(linear(flat, w["mix"]) * factor[:, None], scale, w["base"]), [n, 2 * n], 1)
    x = np.zeros_like(streams[:, 0])
    for k in range(n):
        x = fma((sigmoid(read[:, k]) + np.float32(floor))[:, None], streams[:, k], x)
    mix = mix.reshape(tokens, n, n)
    mix = exp(mix - mix.max(2, keepdims=True))
    mix = mix / _ordered_sum(mix, 2) + np.float32(floor)
    for step in range(2 * rounds - 1):  # Sinkhorn iterations normalize columns and rows in turn.
        mix = mix / (_ordered_sum(mix, 1 + step % 2) + np.float32(floor))
    return x, np.float32(2) * sigmoid(write), mix


def write_streams(streams: Floats, computed: Floats, write: Floats, mix: Floats) -> Floats:
    """Return the streams after a sublayer: each is a mix of the old ones, plus its share of the output ``computed``."""
    found = write[..., None] * computed[:, None]
    for j in range(streams.shape[1]):
        found = fma(mix[:, j, :, None], streams[:, j, None], found)
    return found


def _ordered_sum(x: Floats, axis: int) -> Floats:
    """Sum sequentially along an axis, keeping it with length 1."""
    total = np.zeros_like(np.take(x, [0], axis))
    for i in range(x.shape[axis]):
        total = total + np.take(x, [i], axis)
    return total


def read_gated_streams(streams: Floats, w: Weights, eps: float) -> tuple[Floats, Floats]:
    """Gated hyper-connections (Qwen4): the mean of the normalized streams, with an elementwise gate.

    Returns:
        The sublayer's input, and each stream's share of its output. After the sublayer, the streams become
        ``fma(share, computed, streams)``.
    """
    tokens, n, hidden = streams.shape
    normed = rms_norm(streams, w["base"].reshape(n, hidden), eps)
    flat = normed.reshape(tokens, -1)
    each = np.float32(1 / n)
    gates = sigmoid(linear(silu(linear(flat, w["mix"]) * each), w["up"])).reshape(streams.shape)
    x = np.zeros_like(streams[:, 0])
    for k in range(n):
        x = fma(gates[:, k], normed[:, k], x)
    return x / np.float32(n), np.float32(2) * sigmoid(linear(flat, w["share"]) * each)


def add_ngrams(streams: Floats, tokens: Sequence[int], w: Weights, eps: float) -> Floats:
    """N-gram embeddings (Qwen4): hashes of the last tokens select rows of a table, which are added to the streams.

    ``w["sizes"]`` and ``w["begins"]`` are ``[n-gram lengths, hashes]``, and give each hash's range of table rows.
    """
    longest = len(w["factors"])
    rows = []
    for t in range(len(tokens)):
        code = tokens[t] * w["factors"][0] % 2**64
        before = tokens[t]
        names = []
        for back in range(1, longest):
            if back == 1 or before != w["end"]:  # N-grams do not reach across an end-of-text token.
                before = tokens[t - back] if t >= back else w["end"]
            code ^= before * w["factors"][back] % 2**64
            names += [
                code % size + begin for size, begin in zip(w["sizes"][back - 1], w["begins"][back - 1], strict=True)
            ]
        rows.append(w["table"][names].ravel())
    found = np.stack(rows)
    _, n, hidden = streams.shape
    key = linear(found, w["key"]).reshape(streams.shape)
    value = linear(found, w["value"])[:, None]
    key_norm, stream_norm, taps_norm = (w[name].reshape(n, hidden) for name in ("key_norm", "stream_norm", "taps_norm"))
    alike = lane_dot(rms_norm(key, key_norm, eps), rms_norm(streams, stream_norm, eps)) / np.sqrt(np.float32(hidden))
    size = np.sqrt(np.maximum(np.abs(alike), np.float32(1e-6)))
    share = sigmoid(np.sign(alike) * size)[..., None]
    taken = rms_norm(share * value, taps_norm, eps).reshape(len(tokens), -1)
    return streams + fma(share, value, _causal_conv(taken, w["conv_weight"], longest).reshape(streams.shape))


# -- recurrence ---------------------------------------------------------------------------------------------------


def _causal_conv(x: Floats, weight: Floats, step: int = 1) -> Floats:
    """SiLU of a causal depthwise convolution with dilation ``step``.

    ``weight`` is ``[taps, channels]``, and its last tap applies to the newest token.
    """
    taps = len(weight)
    past = np.concatenate([np.zeros(((taps - 1) * step, x.shape[1]), np.float32), x])
    y = np.zeros_like(x)
    for j in range(taps):
        y = fma(weight[j], past[j * step : j * step + len(x)], y)
    return silu(y)


def _read_state(state: Floats, x: Floats) -> Floats:
    """Multiply each head's ``[key dim, value dim]`` state by a key or query. The sum has eight interleaved parts."""
    parts = np.zeros((8, len(state), state.shape[2]), np.float32)
    for i in range(state.shape[1]):
        parts[i // 4 % 8] = fma(state[:, i], x[:, i, None], parts[i // 4 % 8])
    while len(parts) > 1:
        parts = parts[: len(parts) // 2] + parts[len(parts) // 2 :]
    found: Floats = parts[0]
    return found


def gated_delta(x: Floats, w: Weights, eps: float, heads: int, kv_heads: int) -> Floats:
    """Gated DeltaNet (arXiv 2412.06464), as in transformers' Qwen3NextGatedDeltaNet.

    Each head summarizes the earlier tokens in a ``[key dim, value dim]`` state.
    """
    tokens = len(x)
    normed = rms_norm(x, w["in_norm"], eps)
    q, k, v, z, beta, decay = (linear(normed, w[name]) for name in ("q", "k", "v", "gate", "beta", "decay"))
    mixed = _causal_conv(np.concatenate([q, k, v], 1), w["conv_weight"])
    q, k, v = np.split(mixed, [q.shape[1], 2 * q.shape[1]], 1)
    q, k = (one.reshape(tokens, kv_heads, -1) for one in (q, k))
    v = v.reshape(tokens, heads, -1)
    size = np.float32(q.shape[-1])
    q = q * (np.float32(1) / np.sqrt(lane_dot(q, q) + np.float32(1e-6)) / np.sqrt(size))[..., None]
    k = k * (np.float32(1) / np.sqrt(lane_dot(k, k) + np.float32(1e-6)))[..., None]
    q, k = (np.repeat(one, heads // kv_heads, 1) for one in (q, k))
    beta = sigmoid(beta)
    decay = exp(w["decay_rate"] * _softplus(decay + w["dt_bias"]))
    state = np.zeros((heads, q.shape[-1], v.shape[-1]), np.float32)
    out = np.zeros_like(v)
    for t in range(tokens):
        change = (v[t] - _read_state(state, k[t]) * decay[t, :, None]) * beta[t, :, None]
        state = fma(k[t][..., None], change[:, None], state * decay[t, :, None, None])
        out[t] = _read_state(state, q[t])
    normed = rms_norm(out, w["mixed_norm"].reshape(heads, -1), eps).reshape(tokens, -1)
    return x + linear(normed * silu(z), w["o"])


# -- experts ------------------------------------------------------------------------------------------------------


def _router_scores(x: Floats, matrix: Floats) -> Floats:
    """Like `linear`, with a separate sum for every 64 inputs."""
    parts = [linear(x[:, at : at + 64], matrix[:, at : at + 64]) for at in range(0, x.shape[1], 64)]
    return _ordered_sum(np.stack(parts), 0).squeeze(0)


def route(scores: Floats, top_k: int) -> tuple[NDArray[np.int64], Floats]:
    """Return each token's top k experts in ascending order, and their weights.

    The weights are a softmax over all experts, renormalized over the selected ones.
    """
    best = np.argsort(-scores, 1, kind="stable")[:, :top_k]
    weights = exp(scores - scores.max(1, keepdims=True))
    fractions, wholes = np.modf(weights * 2**20)  # Two sums of integers, which are exact in any order.
    high, low = (part.astype(np.int32).sum(1).astype(np.float32) for part in (wholes, fractions * 2**20))
    total = (high + low / 2**20) / 2**20
    chosen = np.take_along_axis(weights, best, 1) / total[:, None]
    total = np.full(len(scores), 1e-20, np.float32)
    for i in range(top_k):
        total = total + chosen[:, i]
    order = np.argsort(best, 1)
    return np.take_along_axis(best, order, 1), np.take_along_axis(chosen / total[:, None], order, 1)


def experts(x: Floats, w: Weights, eps: float, top_k: int) -> Floats:
    """Routed experts, as in transformers' Qwen3MoeSparseMoeBlock. Returns ``x`` plus their weighted outputs.

    ``w["experts"]`` has each expert's gate, up and down matrices.
    """
    normed = rms_norm(x, w["post_norm"], eps)
    chosen, weights = route(_router_scores(normed, w["router"]), top_k)
    added = np.zeros_like(x)
    for expert, (gate, up, down) in enumerate(w["experts"]):
        tokens, places = np.nonzero(chosen == expert)
        y = linear(silu(linear(normed[tokens], gate)) * linear(normed[tokens], up), down)
        added[tokens] = fma(weights[tokens, places, None], y, added[tokens])
    return x + added
