/* All kernels by name; each is told one structure. They are compiled in parts, side by side, and only those that a model needs:
 * meshmoe.native.gpu defines a part's name before this, or writes a line QUANTIZED(kind) or PLAIN(kind) behind it. */
#pragma once
#include "prefill.h"
#include "top_k.h"

#if defined(__CUDACC__) || defined(__HIP__)
#define KERNEL_OF(threads, blocks, name, Told, what)                                                                   \
    extern "C" __global__ void __launch_bounds__(threads, blocks) name(const __grid_constant__ Told args) {            \
        what(args);                                                                                                    \
    }
#define KERNEL(threads, name, Told, what)                                                                              \
    extern "C" __global__ void __launch_bounds__(threads) name(const __grid_constant__ Told args) { what(args); }
#else /* emulated */
#define KERNEL_OF(threads, blocks, name, Told, what) KERNEL(threads, name, Told, what)
#define KERNEL(threads, name, Told, what)                                                                              \
    extern "C" void name(dim3 grid, dim3 block, unsigned smem_bytes, const void *args) {                               \
        run_grid(grid, block, smem_bytes, [&] { what(*(const Told *)args); });                                         \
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
#endif

#if defined(DECODE_KERNELS)
#include "decode_attention.h"
#include "routing.h"
KERNEL_OF(512, 2, norm_and_score_, GpuScoring, norm_and_score)
KERNEL(1024, route_, GpuRouting, route)
KERNEL_OF(768, 1, join_row_, GpuJoin, join_row)
KERNEL(256, place_head_, GpuAttention, place_head)
KERNEL_OF(256, 2, attend_decode_2_, GpuAttention, attend_decode<1>)
KERNEL_OF(256, 2, attend_decode_4_, GpuAttention, attend_decode<2>)
KERNEL_OF(256, 2, attend_decode_8_, GpuAttention, attend_decode<4>)
#endif

#if defined(ATTENTION_KERNELS)
#include "prefill_attention.h"
KERNEL(128, place_latent_, GpuAttention, place_latent)
KERNEL(256, attend_1_, GpuAttention, attend<1>)
KERNEL(256, attend_16_, GpuAttention, attend<16>)
KERNEL(256, unpack_kv_, GpuAttention, unpack_kv)
KERNEL(256, transpose_queries_, GpuAttention, transpose_queries)
KERNEL_OF(256, 2, attend_prefill_, GpuAttention, attend_prefill)
KERNEL(256, score_chunk_, GpuAttention, score_chunk)
KERNEL(256, mix_chunk_, GpuAttention, mix_chunk)
KERNEL(256, end_chunks_, GpuAttention, combine_splits)
#endif

#if defined(SPARSE_KERNELS)
#include "sparse.h"
KERNEL(256, place_index_, GpuPicking, place_index)
KERNEL(256, weigh_keys_, GpuPicking, weigh_keys)
KERNEL(1024, pick_keys_, GpuPicking, pick_keys)
KERNEL(128, place_group_key_, GpuPicking, place_group_key)
KERNEL(256, weigh_block_, GpuPicking, weigh_block)
KERNEL(1024, pick_blocks_, GpuPicking, pick_blocks)
#endif

#if defined(RECURRENT_KERNELS)
#include "recurrent.h"
KERNEL(256, convolve_, GpuRecurrence, convolve)
KERNEL(256, weigh_row_, GpuRecurrence, weigh_row)
KERNEL(32, recur_, GpuRecurrence, recur)
KERNEL(128, end_recurrence_, GpuRecurrence, end_recurrence)
#endif

/* Kernels for matrices of several kinds in one launch, as Q4_K_M needs them; KINDS has a bit for each. */
#define FEW_ROWS(name, KINDS)                                                                                          \
    KERNEL_OF(MATVEC_THREADS, 2, matvec_##name, GpuProducts, (matvec<KINDS>))                                          \
    KERNEL_OF(32 * MATMUL_WARPS, 5, matmul_4_##name, GpuProducts, (matmul<KINDS, 4>))                                  \
    KERNEL_OF(32 * MATMUL_WARPS, 4, matmul_16_##name, GpuProducts, (matmul<KINDS, 16>))
#define QUANTIZED(KIND)                                                                                                \
    FEW_ROWS(KIND, 1u << KIND)                                                                                         \
    KERNEL_OF(32 * MATMUL_WARPS, 5, top_k_##KIND, GpuProducts, (matmul_top_k<KIND>))                                   \
    KERNEL_OF(256, 2, tiles_prefill_##KIND, GpuProducts, (multiply_prefill<KIND>))
#define PLAIN(KIND)                                                                                                    \
    KERNEL(256, plain_1_##KIND, GpuProducts, (multiply_plain<KIND, 1>))                                                \
    KERNEL(256, plain_16_##KIND, GpuProducts, (multiply_plain<KIND, 16>))                                              \
    KERNEL_OF(256, 2, plain_prefill_##KIND, GpuProducts, (multiply_plain_prefill<KIND>))
