/* The entry points of all GPU kernels. Each takes one argument struct from ../source/gpu_host/args.h.
 *
 *     attention.h           RoPE, KV cache writes, and the end of attention's outputs
 *     decode_attention.h    attention for few rows, on tensor cores
 *     prefill_attention.h   attention for many rows, on tensor cores
 *     kv_pieces.h           copies the KV cache to shared memory for those two
 *     half_products.h       their float16 products
 *     float_attention.h     unrounded attention, for a float32 KV cache
 *     sparse.h              top-k indexers for sparse attention
 *     streams.h             hyper-connections, n-gram embeddings and attention residuals
 *     recurrent.h           linear attention and state space models
 *     matmul.h              quantized matrix multiplication for few rows, and the fast path for one row's experts
 *     prefill.h             matrix multiplication for many rows
 *     products.h            code common to those two, and float weights with few rows
 *     narrow.h              float weights with few rows and few outputs
 *     routing.h             the MoE router
 *     layer.h               norms, activations, and the sum of the experts' outputs
 *     tokens/               sampling, and the input of an MTP layer or assistant
 *     warp.h, platform.h    warp-level helpers, and CUDA's instructions
 *     vulkan/platform.h     the same primitives for Vulkan
 *     vulkan/matrix_units.h prefill's products with Vulkan's cooperative matrices
 *
 * The kernels are compiled in parallel parts, and only those that a model needs. To select a part, meshmoe.native.gpu
 * defines its macro before this file, or appends a line QUANTIZED(kind) or PLAIN(kind). */
#pragma once
#include "prefill.h"
#include "matmul.h"
#include "narrow.h"

#if defined(__CUDACC__)
#define KERNEL_OF(threads, blocks, name, Told, what)                                                                   \
    extern "C" __global__ void __launch_bounds__(threads, blocks) name(const __grid_constant__ Told args) {            \
        what(args);                                                                                                    \
    }
#define KERNEL(threads, name, Told, what)                                                                              \
    extern "C" __global__ void __launch_bounds__(threads) name(const __grid_constant__ Told args) { what(args); }
#elif !defined(VULKAN) /* emulated */
#define KERNEL_OF(threads, blocks, name, Told, what) KERNEL(threads, name, Told, what)
#define KERNEL(threads, name, Told, what)                                                                              \
    extern "C" size_t name(dim3 grid, dim3 block, unsigned smem_bytes, const void *args) {                             \
        if (block.x > (unsigned)(threads))                                                                             \
            abort(); /* a real GPU refuses such a launch */                                                            \
        if (args)                                                                                                      \
            run_grid(grid, block, smem_bytes, [&] { what(*(const Told *)args); });                                     \
        return sizeof(Told); /* for the driver, which copies the arguments */                                          \
    }
#endif

#if defined(LAYER_KERNELS)
#include "routing.h"
KERNEL(256, round_all_, GpuRounding, round_all)
KERNEL(1024, norm_row_, GpuNorm, norm_row)
KERNEL(256, pack_rows_, GpuPacking, pack_rows)
KERNEL(256, activate_, GpuActivation, activate)
KERNEL(256, copy_words_, GpuCopies, copy_words)
KERNEL(1024, tile_pairs_, GpuTiling, tile_pairs)
KERNEL(512, scatter_row_, GpuScatter, scatter_row)
KERNEL(1024, give_row_, GpuGiving, give_row)
KERNEL(768, add_narrow_, GpuJoin, add_narrow)
KERNEL(256, cap_all_, GpuCap, cap_all)
KERNEL(256, store_ring_, GpuRings, store_ring)
KERNEL(256, convert_row_, GpuConversion, convert_row)
#endif

#if defined(DECODE_KERNELS)
#include "decode_attention.h"
#include "routing.h"
KERNEL_OF(512, 2, norm_and_score_, GpuScoring, norm_and_score)
KERNEL(1024, route_, GpuRouting, route)
KERNEL_OF(768, 1, join_row_, GpuJoin, join_row)
KERNEL(256, place_head_, GpuAttention, place_head)
KERNEL(32, place_latent_, GpuAttention, place_latent)
KERNEL_OF(256, 2, attend_decode_, GpuAttention, attend_decode)
KERNEL(256, merge_chunks_, GpuAttention, merge_chunks)
#endif

#if defined(PREFILL_KERNELS)
#include "prefill_attention.h"
KERNEL_OF(256, 1, attend_prefill_, GpuAttention, attend_prefill)
#endif

#if defined(FLOAT_ATTENTION_KERNELS)
#include "float_attention.h"
KERNEL(256, attend_floats_, GpuAttention, attend_floats)
#endif

#if defined(SPARSE_KERNELS)
#include "sparse.h"
KERNEL(256, place_index_, GpuPicking, place_index)
KERNEL(256, weigh_keys_, GpuPicking, weigh_keys)
KERNEL(1024, pick_keys_, GpuPicking, pick_keys)
KERNEL(128, place_group_key_, GpuPicking, place_group_key)
KERNEL(256, weigh_block_, GpuPicking, weigh_block)
KERNEL(1024, pick_blocks_, GpuPicking, pick_blocks)
KERNEL(128, average_keys_, GpuPicking, average_keys)
KERNEL(128, pool_keys_, GpuPicking, pool_keys)
KERNEL(256, weigh_pooled_, GpuPicking, weigh_pooled)
#endif

#if defined(RECURRENT_KERNELS)
#include "recurrent.h"
KERNEL(256, convolve_, GpuRecurrence, convolve)
KERNEL(256, weigh_row_, GpuRecurrence, weigh_row)
KERNEL_OF(RECUR_THREADS, STATE_DIM <= 128 && !EACH_KEY_DECAYS ? 4 : 2, recur_, GpuRecurrence, recur)
KERNEL(128, end_recurrence_, GpuRecurrence, end_recurrence)
#endif

#if defined(STREAMS_KERNELS)
#include "streams.h"
KERNEL(256, read_streams_, GpuStreams, read_streams)
KERNEL(256, norm_stream_, GpuStreams, norm_stream)
KERNEL(256, gate_streams_, GpuStreams, gate_streams)
KERNEL(256, write_streams_, GpuStreams, write_streams)
KERNEL(256, gate_ngram_, GpuNgrams, gate_ngram)
KERNEL(256, add_ngrams_, GpuNgrams, add_ngrams)
KERNEL(768, mix_sums_, GpuSums, mix_sums)
KERNEL(768, gate_messages_, GpuSums, gate_messages)
KERNEL(256, write_sums_, GpuSums, write_sums)
KERNEL(256, restart_loop_, GpuSums, restart_loop)
#endif

#if defined(RELATIVE_KERNELS)
#include "attention.h"
KERNEL(256, clip_heads_, GpuRelative, clip_heads)
#endif

#if defined(DRAFT_KERNELS)
#include "tokens/draft_input.h"
KERNEL(512, begin_draft_, GpuDraftInput, begin_draft)
#endif

#if defined(SAMPLING_KERNELS)
#include "tokens/sampling.h"
KERNEL(1024, draw_, GpuDraws, draw)
#endif

/* Kernels that handle matrices of several formats in one launch, as Q4_K_M needs. KINDS has a bit for each format. */
#define FEW_ROWS(name, KINDS)                                                                                          \
    KERNEL_OF(MATVEC_THREADS, 2, matvec_##name, GpuProducts, (matvec<KINDS>))                                          \
    KERNEL_OF(32 * MATMUL_WARPS, 5, matmul_4_##name, GpuProducts, (matmul<KINDS, 4>))                                  \
    KERNEL_OF(32 * MATMUL_WARPS, 4, matmul_16_##name, GpuProducts, (matmul<KINDS, 16>))
#define MANY_ROWS(KIND) KERNEL_OF(256, 2, tiles_prefill_##KIND, GpuProducts, (multiply_prefill<KIND>))
#define QUANTIZED(KIND)                                                                                                \
    FEW_ROWS(KIND, 1ull << KIND)                                                                                       \
    KERNEL_OF(32 * MATMUL_WARPS, 5, top_k_##KIND, GpuProducts, (matmul_top_k<KIND>))                                   \
    MANY_ROWS(KIND)
#define PLAIN(KIND)                                                                                                    \
    KERNEL(256, plain_1_##KIND, GpuProducts, (multiply_plain<KIND, 1>))                                                \
    KERNEL(256, plain_16_##KIND, GpuProducts, (multiply_plain<KIND, 16>))                                              \
    KERNEL_OF(256, 2, plain_prefill_##KIND, GpuProducts, (multiply_plain_prefill<KIND, PLAIN_ROWS>))                   \
    KERNEL_OF(256, 2, plain_large_##KIND, GpuProducts, (multiply_plain_prefill<KIND, PLAIN_LARGE_ROWS>))               \
    KERNEL(512, plain_narrow_##KIND, GpuProducts, (multiply_narrow<KIND>))
