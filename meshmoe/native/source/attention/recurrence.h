/* Recurrent layers: linear attention (Gated DeltaNet, Kimi Delta Attention), state space models (Mamba 2) and short
 * convolutions.
 *
 * Instead of a KV cache, a sequence has one matrix S per head, [head dim][value dim]. Each token updates and reads it:
 *
 *     S = decay S,  change = beta (v - S' k),  S = S + k change',  out = S' q
 *
 * This is the gated delta rule (arXiv 2412.06464). Kimi Delta Attention (arXiv 2510.26692) has a separate decay for
 * each row of S. Mamba 2 (arXiv 2405.21060) lacks the term S' k; its B, C, x and dt are k, q, v and beta here. First,
 * q, k and v go through a causal convolution over the last few tokens. Tokens are processed sequentially, so results do
 * not depend on how the prompt was chunked.
 *
 * The sums S' k and S' q have KEY_PARTS independent parts, so that several threads of a GPU can share one. Rows 4 i to
 * 4 i + 3 of S belong to part i % KEY_PARTS, and the parts are added in a tree. A decay that is common to all rows of S
 * multiplies the whole sum S' k.
 *
 * A pure short convolution (LFM2) has no S, and a head dim of 0. Its input is the product q v, and its output is
 * multiplied by k.
 *
 * Speculative decoding must be able to roll a step back. After a step with at most TAKEN_BACK rows of a sequence, the
 * state holds S from before the step, plus each row's change. The next step applies the changes of the accepted
 * rows. */
#pragma once
#include "attention/context.h"

enum { TAKEN_BACK = 17 }; /* the longest step that can be rolled back: one token and 16 draft tokens */
enum { TAPS_MAX = 8, KEYS_MAX = 256, CHANNELS = 64, KEY_PARTS = 8 };
enum { STATE_PANELS = LANES == 16 ? 4 : 2 }; /* panels of S that fit in registers */

/* The state of one sequence for one layer. */
typedef struct {
    int64_t *from; /* number of tokens that S contains */
    float *inputs; /* [taps - 1 + TAKEN_BACK][channels]: inputs of the convolution, from token `from` - (taps - 1) on */
    float *s;      /* [heads][value dim / 16][head dim][16] */
    /* for the rows that can be rolled back, from token `from` on: [TAKEN_BACK][...] */
    float *decays;
    float *keys;
    float *changes;
    int64_t bytes;
} State;

/* Return the number of convolution channels: those of q, k and v, concatenated. */
static int channels_of(const Layer *l) { return 2 * l->kv_heads * l->head_dim + l->heads * l->value_dim; }
static State state_of(const Layer *l, uint8_t *sequence) {
    State s;
    s.from = (int64_t *)(void *)(sequence + l->state_at);
    s.inputs = (float *)(void *)s.from + PANEL;
    s.s = s.inputs + padded((int64_t)(l->tap_count - 1 + TAKEN_BACK) * channels_of(l));
    s.decays = s.s + (int64_t)l->heads * l->head_dim * l->value_dim;
    s.keys = s.decays + padded((int64_t)TAKEN_BACK * l->decay.outputs);
    s.changes = s.keys + padded((int64_t)TAKEN_BACK * l->kv_heads * l->head_dim);
    s.bytes =
        4 * (s.changes + (l->head_dim ? (int64_t)TAKEN_BACK * l->heads * l->value_dim : 0) - (float *)(void *)s.from);
    return s;
}

/* -- the convolution ----------------------------------------------------------------------------------------------- */

/* A range of channels, for all of one sequence's rows in a batch. */
typedef struct {
    const Layer *l;
    const Row *rows;
    int count;                      /* rows */
    int channel;                    /* the first one, counted through q, k and v */
    int n;                          /* channels */
    int64_t stride;                 /* floats between rows */
    float *x;                       /* inputs, which the outputs replace */
    float past[TAPS_MAX][CHANNELS]; /* inputs of the previous taps - 1 tokens; 0 before the sequence starts */
} ConvSlice;

/* Return the input of a row, counted from the slice's first. Negative rows come from `past`. */
static const float *conv_input(const ConvSlice *c, int row) {
    return row < 0 ? c->past[row + c->l->tap_count - 1] : c->x + row * c->stride;
}
static void load_past(ConvSlice *c) {
    const State state = state_of(c->l, c->rows->state);
    const int before = c->l->tap_count - 1;
    const int64_t position = c->rows->position;
    const int64_t from = position ? *state.from : 0;
    for (int j = 0; j < before; j++) {
        if (position - before + j >= 0) {
            memcpy(c->past[j], state.inputs + (position - from + j) * channels_of(c->l) + c->channel, 4 * (size_t)c->n);
        }
    }
}
/* Save the inputs of rows [begin - (taps - 1), end) in a state, for the next step. */
static void store_inputs(const ConvSlice *c, uint8_t *sequence, int begin, int end) {
    const int before = c->l->tap_count - 1;
    float *to = state_of(c->l, sequence).inputs + c->channel;
    for (int r = begin - before; r < end; r++, to += channels_of(c->l)) {
        memcpy(to, conv_input(c, r), 4 * (size_t)c->n);
    }
}
/* out = SiLU(bias + sum over taps of weight x), with the newest input last. Rows run in reverse, because outputs
 * overwrite inputs. A pure short convolution multiplies the sum by `factor` instead of applying SiLU. */
static void convolve(const ConvSlice *c, const float *factor) {
    const int n = c->n;
    const int taps = c->l->tap_count;
    const int64_t stride = c->stride;
    const int64_t channels = channels_of(c->l);
    for (int r = c->count - 1; r >= 0; r--) {
        float *x = c->x + r * stride;
        float sum[CHANNELS] = {0};
        if (c->l->taps_bias) {
            memcpy(sum, c->l->taps_bias + c->channel, 4 * (size_t)n);
        }
        for (int j = 0; j < taps; j++) {
            const float *in = conv_input(c, r - taps + 1 + j);
            const float *w = c->l->conv_weight + j * channels + c->channel;
            for (int i = 0; i < n; i++) {
                sum[i] = fma_one(w[i], in[i], sum[i]);
            }
        }
        for (int i = 0; i < n && factor; i++) {
            x[i] = sum[i] * factor[r * stride + i];
        }
        for (int i = 0; i < n && !factor; i++) {
            x[i] = sum[i] * sigmoid_of(sum[i]);
        }
    }
}
/* The convolution over q, k and v, up to 64 channels of a sequence at a time. */
static void causal_conv1d(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const int k_size = l->kv_heads * l->head_dim;
    const int v_size = l->heads * l->value_dim;
    const int k_slices = (k_size + CHANNELS - 1) / CHANNELS;
    const int slices = 2 * k_slices + (v_size + CHANNELS - 1) / CHANNELS;
    for (int at = begin; at < end; at++) {
        const SequenceRows run = s->runs[at / slices];
        const int part = k_slices && at % slices / k_slices < 2 ? at % slices / k_slices : 2; /* q, k or v */
        const int first = (at % slices - part * k_slices) * CHANNELS;
        const int size = part < 2 ? k_size : v_size;
        const int64_t stride = padded(size);
        float *x = part == 0 ? s->b->q : part == 1 ? s->b->k : s->b->v;
        ConvSlice c = {.l = l, .rows = s->b->rows + run.row, .count = run.rows, .stride = stride};
        c.channel = part * k_size + first;
        c.n = size - first < CHANNELS ? size - first : CHANNELS;
        c.x = x + run.row * stride + first;
        const float *q = s->b->q + run.row * stride + first;
        const float *k = s->b->k + run.row * stride + first;
        for (int r = 0; r < run.rows && !k_size; r++) {
            for (int i = 0; i < c.n; i++) {
                c.x[r * stride + i] *= q[r * stride + i];
            }
        }
        load_past(&c);
        store_inputs(&c, c.rows->state, run.rows <= TAKEN_BACK ? 0 : run.rows, run.rows);
        for (int r = 0; r < run.rows; r++) {
            if (c.rows[r].snapshot) {
                store_inputs(&c, c.rows[r].snapshot, r + 1, r + 1);
            }
        }
        convolve(&c, k_size ? 0 : k);
    }
}

/* -- the state ----------------------------------------------------------------------------------------------------- */

/* Compute each row's decay and beta from the projections, as in transformers' Qwen3NextGatedDeltaNet and Mamba2Mixer.
 * The delta rule also L2-normalizes queries and keys, and divides queries by the square root of the head dim. */
static void compute_decays(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const int d = l->head_dim;
    const int decays = l->decay.outputs;
    for (int r = begin; r < end; r++) {
        float *q = s->b->q + r * padded(l->kv_heads * d);
        float *k = s->b->k + r * padded(l->kv_heads * d);
        float *decay = s->b->decay + r * padded(decays);
        float *beta = s->b->beta + r * padded(l->heads);
        for (int h = 0; h < l->kv_heads && l->corrects; h++, q += d, k += d) {
            const float q_factor = 1.f / sqrtf(sum_of_squares(q, 0, d) + 1e-6f) / sqrtf((float)d);
            const float k_factor = 1.f / sqrtf(sum_of_squares(k, 0, d) + 1e-6f);
            for (int i = 0; i < d; i++) {
                q[i] *= q_factor;
                k[i] *= k_factor;
            }
        }
        for (int h = 0; h < l->heads && l->corrects; h++) {
            beta[h] = sigmoid_of(beta[h]);
        }
        for (int i = 0; i < decays; i++) {
            const float x = decay[i] + l->dt_bias[i];
            const float rate = l->decay_rate[i / (decays / l->heads)];
            const float dt = softplus_of(x);
            if (!l->corrects) {
                beta[i] = dt;
            }
            decay[i] = exp_of(l->decay_floor < 0 ? l->decay_floor * sigmoid_of(-rate * x) : rate * dt);
        }
    }
}

/* One row's inputs for one head, and the destinations of its change to S and of its output. */
typedef struct {
    const float *decay;
    const float *k;
    const float *q;
    const float *v;
    float beta;
    float *change;
    float *out;
} Token;

/* Apply the stored change of an accepted row to T panels of S: S = decay S + k change'. `per_row` is 1 if each row of S
 * has its own decay, and 0 otherwise. */
INLINE_FN void apply_change(const int T, float *s, int d, const float *decay, const int per_row, const float *k,
                            const float *change) {
    Floats v[ACROSS];
    UNROLL
    for (int j = 0; j < T * PARTS; j++) {
        v[j] = f_load(change + j * LANES);
    }
    for (int i = 0; i < d; i++, s += PANEL) {
        UNROLL
        for (int j = 0; j < T * PARTS; j++) {
            float *at = s + (int64_t)(j / PARTS) * d * PANEL + j % PARTS * LANES;
            f_store(at, f_fma(f_set(k[i]), v[j], f_mul(f_load(at), f_set(decay[i * per_row]))));
        }
    }
}
/* Add up the parts of vector j of a sum. */
INLINE_FN Floats sum_of_parts(Floats parts[KEY_PARTS][ACROSS], int j) {
    const Floats even = f_add(f_add(parts[0][j], parts[4][j]), f_add(parts[2][j], parts[6][j]));
    const Floats odd = f_add(f_add(parts[1][j], parts[5][j]), f_add(parts[3][j], parts[7][j]));
    return f_add(even, odd);
}
/* Compute the parts of S' x. With `change`, first update S as it moves from `s` to `to`. */
INLINE_FN void read_state(const int T, const float *s, float *to, int d, const int per_row, const Token *of,
                          const float *x, const Floats *change, Floats parts[KEY_PARTS][ACROSS]) {
    const float *decays = of->decay;
    const float *k = of->k;
    const Floats common_decay = f_set(decays[0]);
    for (int part = 0; part < KEY_PARTS; part++) {
        Floats sum[ACROSS];
        UNROLL
        for (int j = 0; j < T * PARTS; j++) {
            sum[j] = f_set(0);
        }
        for (int four = 4 * part; four < d; four += 4 * KEY_PARTS) {
            UNROLL
            for (int i = four; i < four + 4; i++) {
                const Floats decay = per_row ? f_set(decays[i]) : common_decay;
                const Floats key = f_set(k[i]);
                const Floats factor = f_set(x[i]);
                UNROLL
                for (int j = 0; j < T * PARTS; j++) {
                    const int64_t at = (int64_t)(j / PARTS) * d * PANEL + i * PANEL + j % PARTS * LANES;
                    Floats now = change || per_row ? f_mul(f_load(s + at), decay) : f_load(s + at);
                    if (change) {
                        now = f_fma(key, change[j], now);
                        f_store(to + at, now);
                    }
                    sum[j] = f_fma(now, factor, sum[j]);
                }
            }
        }
        UNROLL
        for (int j = 0; j < T * PARTS; j++) {
            parts[part][j] = sum[j];
        }
    }
}
/* Process one token: compute its change, write the updated S from `s` to `to`, and compute the output. */
INLINE_FN void update_state(const int T, const float *s, float *to, int d, const int per_row, int corrects, Token of) {
    Floats parts[KEY_PARTS][ACROSS];
    Floats change[ACROSS];
    if (corrects) {
        read_state(T, s, 0, d, per_row, &of, of.k, 0, parts);
    }
    UNROLL
    for (int j = 0; j < T * PARTS; j++) { /* beta (v - S' k) */
        const Floats known = corrects ? f_mul(sum_of_parts(parts, j), f_set(per_row ? 1.f : of.decay[0])) : f_set(0);
        change[j] = f_mul(f_sub(f_load(of.v + j * LANES), known), f_set(of.beta));
        f_store(of.change + j * LANES, change[j]);
    }
    read_state(T, s, to, d, per_row, &of, of.q, change, parts);
    UNROLL
    for (int j = 0; j < T * PARTS; j++) {
        f_store(of.out + j * LANES, sum_of_parts(parts, j));
    }
}

/* Compute T panels of one head's S for the rows of one sequence, token after token. */
INLINE_FN void scan_head(const int T, const LayerContext *s, SequenceRows run, int head, int panel) {
    const Layer *l = s->l;
    const Workspace *b = s->b;
    const Row *rows = b->rows + run.row;
    const State state = state_of(l, rows->state);
    const int d = l->head_dim;
    const int k_size = l->kv_heads * d;
    const int v_size = l->heads * l->value_dim;
    const int decays = l->decay.outputs;
    const int per_row = decays > l->heads;
    /* the head's offsets in a row's k, v and decay, and in S */
    const int k_at = head / (l->heads / l->kv_heads) * d;
    const int v_at = head * l->value_dim + panel * PANEL;
    const int decay_at = per_row ? head * d : head;
    const int64_t s_at = ((int64_t)head * l->value_dim + panel * PANEL) * d;
    const int64_t bytes = 4 * (int64_t)T * d * PANEL;
    const int undoable = run.rows <= TAKEN_BACK;
    float scratch[STATE_PANELS * KEYS_MAX * PANEL];
    float *from = state.s + s_at;
    float *to = undoable ? scratch : from; /* if the step can be rolled back, the stored S stays unchanged */
    float change[STATE_PANELS * PANEL];
    if (!rows->position) {
        memset(from, 0, (size_t)bytes);
    }
    for (int i = 0, accepted = rows->position ? (int)(rows->position - *state.from) : 0; i < accepted; i++) {
        apply_change(T, from, d, state.decays + (int64_t)i * decays + decay_at, per_row,
                     state.keys + (int64_t)i * k_size + k_at, state.changes + (int64_t)i * v_size + v_at);
    }
    for (int r = 0; r < run.rows; r++, from = to) {
        const int64_t row = run.row + r;
        const float *v = b->v + row * padded(v_size) + v_at;
        float *out = b->attn_out + row * v_size + v_at;
        const Token token = {b->decay + row * padded(decays) + decay_at,
                             b->k + row * padded(k_size) + k_at,
                             b->q + row * padded(k_size) + k_at,
                             v,
                             b->beta[row * padded(l->heads) + head],
                             change,
                             out};
        if (per_row) {
            update_state(T, from, to, d, 1, l->corrects, token);
        } else {
            update_state(T, from, to, d, 0, l->corrects, token);
        }
        for (int j = 0; j < T * PANEL && l->skip; j++) {
            out[j] = fma_one(l->skip[head], v[j], out[j]);
        }
        if (undoable) {
            memcpy(state.changes + (int64_t)r * v_size + v_at, change, 4 * (size_t)T * PANEL);
        }
        if (rows[r].snapshot) {
            memcpy(state_of(l, rows[r].snapshot).s + s_at, to, (size_t)bytes);
        }
    }
}
static void scan_heads(void *what, int begin, int end) {
    const LayerContext *s = what;
    const int panels = s->l->value_dim / PANEL;
    const int groups = (panels + STATE_PANELS - 1) / STATE_PANELS;
    const int items = s->l->heads * groups;
    for (int i = begin; i < end; i++) {
        const int head = i % items / groups;
        const int panel = i % items % groups * STATE_PANELS;
        if (panels - panel >= STATE_PANELS) {
            scan_head(STATE_PANELS, s, s->runs[i / items], head, panel);
        } else {
            for (int p = panel; p < panels; p++) {
                scan_head(1, s, s->runs[i / items], head, p);
            }
        }
    }
}

static void multiply_by_silu(float *x, const float *z, int n) {
    for (int i = 0; i < n; i++) {
        x[i] *= z[i] * sigmoid_of(z[i]);
    }
}
/* Normalize outputs in groups of `norm_group`, and multiply them by the gate z: transformers' ...RMSNormGated. */
static void norm_and_gate(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const int n = l->heads * l->value_dim;
    for (int r = begin; r < end; r++) {
        float *x = s->b->attn_out + (int64_t)r * n;
        const float *z = s->b->gates + r * padded(n);
        if (l->gating == SILU_NORM) {
            multiply_by_silu(x, z, n);
        }
        for (int i = 0; i < n; i += l->norm_group) {
            norm(RMS, F32, l->mixed_norm + i, 0, s->m->norm_eps, x + i, x + i, l->norm_group);
        }
        if (l->gating == NORM_SILU) {
            multiply_by_silu(x, z, n);
        }
        for (int i = 0; i < n && l->gating == NORM_SIGMOID; i++) {
            x[i] *= sigmoid_of(z[i]);
        }
    }
}

/* Record how many tokens S now covers, and save the decays and keys needed to apply this step's changes later. */
static void store_run(const LayerContext *s, SequenceRows run) {
    const Layer *l = s->l;
    const Row *rows = s->b->rows + run.row;
    const State state = state_of(l, rows->state);
    const int k_size = l->kv_heads * l->head_dim;
    const int decays = l->decay.outputs;
    const int undoable = run.rows <= TAKEN_BACK;
    *state.from = rows->position + (undoable ? 0 : run.rows);
    for (int r = 0; r < run.rows; r++) {
        const int64_t row = run.row + r;
        if (rows[r].snapshot) {
            *state_of(l, rows[r].snapshot).from = rows[r].position + 1;
        }
        if (undoable && k_size) { /* A layer with only a convolution has neither buffer. */
            memcpy(state.decays + (int64_t)r * decays, s->b->decay + row * padded(decays), 4 * (size_t)decays);
            memcpy(state.keys + (int64_t)r * k_size, s->b->k + row * padded(k_size), 4 * (size_t)k_size);
        }
    }
}

/* Split a batch's rows by sequence, and return the number of sequences. */
static int find_sequences(const Workspace *b, SequenceRows *runs) {
    int count = 0;
    for (int row = 0; row < b->count; row += runs[count++].rows) {
        runs[count] = (SequenceRows){row, 1};
        while (row + runs[count].rows < b->count && b->rows[row + runs[count].rows].state == b->rows[row].state) {
            runs[count].rows++;
        }
    }
    return count;
}
/* Project q, k, v, beta, the gate and the decay. The last two may go through a low-rank matrix. */
static void project_recurrent_inputs(const LayerContext *s) {
    const Layer *l = s->l;
    Workspace *b = s->b;
    float *low_decay = b->low_rank + b->count * padded(l->gate_in.outputs);
    const int gate_rank = l->gate_in.outputs;
    const int decay_rank = l->decay_in.outputs;
    project_inputs(
        b, s->m,
        (const Matrix *[]){&l->q, &l->k, &l->v, &l->beta, gate_rank ? &l->gate_in : &l->gate,
                           decay_rank ? &l->decay_in : &l->decay},
        (float *[]){b->q, b->k, b->v, b->beta, gate_rank ? b->low_rank : b->gates, decay_rank ? low_decay : b->decay},
        6);
    if (gate_rank) {
        linear_padded(b, &l->gate, b->low_rank, b->gates);
    }
    if (decay_rank) {
        linear_padded(b, &l->decay, low_decay, b->decay);
    }
}
static void recurrent_forward(LayerContext *s, SequenceRows *runs) {
    const Layer *l = s->l;
    Workspace *b = s->b;
    const int sequences = find_sequences(b, runs);
    const int k_size = l->kv_heads * l->head_dim;
    const int v_size = l->heads * l->value_dim;
    const int slices = 2 * ((k_size + CHANNELS - 1) / CHANNELS) + (v_size + CHANNELS - 1) / CHANNELS;
    s->runs = runs;
    project_recurrent_inputs(s);
    parallel_for(b->threads, causal_conv1d, s, sequences * slices);
    if (k_size) {
        const int groups = (l->value_dim / PANEL + STATE_PANELS - 1) / STATE_PANELS;
        parallel_for(b->threads, compute_decays, s, b->count);
        parallel_for(b->threads, scan_heads, s, sequences * l->heads * groups);
    }
    for (int i = 0; i < sequences; i++) {
        store_run(s, runs[i]);
    }
    if (k_size) {
        parallel_for(b->threads, norm_and_gate, s, b->count);
    }
    linear(b, &l->o, k_size ? b->attn_out : b->v, k_size ? v_size : padded(v_size), b->count, b->sum,
           padded(s->m->hidden));
}
