/* Storage of experts in GPU memory. meshmoe.engine.backends.native.offload decides which experts go there.
 *
 * A kernel finds an expert through its layer's table. The tables change only between passes, and a pass begins by
 * bringing the GPU's copy up to date. So no kernel reads a slot that an upload is writing. The entry of an expert
 * that is only in RAM leads there, if it is pinned: see misses.h. */
#pragma once
#include "gpu_host/launches.h"

static int alike(const Matrix *a, const Matrix *b) {
    return a->kind == b->kind && a->outputs == b->outputs && a->inputs == b->inputs && a->group == b->group && !b->perm;
}
static int like_others(const Expert *form, const Expert *e) {
    return alike(&form->up, &e->up) && alike(&form->gate, &e->gate) && alike(&form->down, &e->down);
}
static int has_kernels(const Gpu *c, const Expert *e) {
    const Matrix *of[] = {&e->up, &e->gate, &e->down};
    int found = 1;
    for (int i = 0; i < PARTS_OF_EXPERT; i++) {
        found &=
            !of[i]->outputs || c->kernels[GENERAL + of[i]->kind * OF_KIND + (is_float(of[i]->kind) ? PLAIN_1 : MATVEC)];
    }
    return found;
}
static double now_s(void) { return 1e-9 * (double)now_ns(); }
static void least_time(double *least, double began_s, double bytes) {
    const double byte_s = (now_s() - began_s) / bytes;
    if (*least == 0 || byte_s < *least) {
        *least = byte_s;
    }
}
static int64_t in_lines(int64_t bytes) { return (bytes + 255) / 256 * 256; }
/* Lay out an expert's weights in GPU memory, starting at address `room`. `size` receives the bytes that they take. */
static GpuExpert expert_at(const Expert *e, uint64_t room, int64_t *size) {
    const Matrix *of[] = {&e->up, &e->gate, &e->down};
    const uint64_t begin = room;
    GpuExpert there = {0};
    for (int i = 0; i < 3; i++) {
        there.factor[i] = of[i]->factor;
        if (!of[i]->outputs) {
            continue;
        }
        there.panels[i] = (const uint8_t *)(uintptr_t)room;
        room += (uint64_t)in_lines(matrix_bytes(of[i]));
        if (of[i]->bias) {
            there.bias[i] = (const float *)(uintptr_t)room;
            room += (uint64_t)in_lines(4 * (int64_t)of[i]->outputs);
        }
    }
    *size = (int64_t)(room - begin);
    return there;
}
static int64_t expert_bytes(const Expert *e) {
    int64_t size;
    expert_at(e, 0, &size);
    return size;
}
/* Return the most bytes that an expert like this one takes. Of a dense block's slices, only the first has DOWN's bias. */
static int64_t expert_bytes_max(const Expert *form) {
    const Matrix *of[] = {&form->up, &form->gate, &form->down};
    int64_t found = expert_bytes(form);
    for (int i = 0; i < PARTS_OF_EXPERT; i++) {
        found += of[i]->bias ? 0 : in_lines(4 * (int64_t)of[i]->outputs);
    }
    return found;
}
/* A contiguous part of an expert, and its offset within the expert's memory on a GPU. */
typedef struct {
    const void *from;
    int64_t offset;
    int64_t bytes;
} ExpertArray;
enum { ARRAYS_OF_EXPERT = 2 * PARTS_OF_EXPERT };
/* List an expert's matrices and biases, and return their number. */
static int arrays_of(const Expert *e, ExpertArray *parts) {
    const Matrix *of[] = {&e->up, &e->gate, &e->down};
    int64_t size;
    const GpuExpert there = expert_at(e, 0, &size);
    int count = 0;
    for (int i = 0; i < PARTS_OF_EXPERT; i++) {
        if (of[i]->outputs) {
            parts[count++] = (ExpertArray){of[i]->panels, (int64_t)(uintptr_t)there.panels[i], matrix_bytes(of[i])};
        }
        if (of[i]->outputs && of[i]->bias) {
            parts[count++] = (ExpertArray){of[i]->bias, (int64_t)(uintptr_t)there.bias[i], 4 * (int64_t)of[i]->outputs};
        }
    }
    return count;
}
/* Copy an expert to the GPU from where it is in RAM. Unless that is pinned, the host waits while the driver reads it. */
static void send_expert(Gpu *c, const Expert *e, uint64_t to, void *stream) {
    ExpertArray parts[ARRAYS_OF_EXPERT];
    for (int i = 0, count = arrays_of(e, parts); i < count; i++) {
        TRY(c->driver.send(to + (uint64_t)parts[i].offset, parts[i].from, (size_t)parts[i].bytes, stream));
    }
}

/* -- tables -------------------------------------------------------------------------------------------------------- */

static int is_on_gpu(const Gpu *c, int at, int number) { return c->experts[at][number].panels[UP] != 0; }
static int is_readable(const Gpu *c, int at, int number) { return c->held[at].in_ram[number].is_in_ram; }
/* Change the host's copy of an expert's entries, for GPU memory and for RAM. */
static void set_entries(Gpu *c, int at, int number, GpuExpert there, GpuExpert in_ram) {
    const int place = at * c->table_stride + number;
    LayerExperts *held = c->held + at;
    held->there += (there.panels[UP] != 0) - is_on_gpu(c, at, number);
    held->readable += in_ram.is_in_ram - is_readable(c, at, number);
    held->reachable +=
        (there.panels[UP] || in_ram.is_in_ram) - (is_on_gpu(c, at, number) || is_readable(c, at, number));
    c->experts[at][number] = there;
    held->in_ram[number] = in_ram;
    if (!c->is_stale[place]) {
        c->is_stale[place] = 1;
        c->stale[c->stale_count++] = place;
    }
}
static void set_entry(Gpu *c, int at, int number, GpuExpert there) {
    set_entries(c, at, number, there, c->held[at].in_ram[number]);
}
/* Send the changed entries to the GPU. A kernel copies them, because a copy engine may be busy with experts. No earlier
 * call's kernel may be pending, and a copy must follow before any kernel that reads a table. */
static void send_entries(Gpu *c) {
    const int count = c->stale_count;
    GpuExpert *entries = (GpuExpert *)(void *)pinned(c, STAGED_ENTRIES, count * (int64_t)(sizeof *entries + 4));
    if (!count || c->error) {
        return;
    }
    int32_t *places = (int32_t *)(void *)(entries + count);
    for (int i = 0; i < count; i++) {
        const int at = c->stale[i] / c->table_stride;
        const int number = c->stale[i] % c->table_stride;
        places[i] = c->stale[i];
        entries[i] = is_on_gpu(c, at, number) ? c->experts[at][number] : c->held[at].in_ram[number];
    }
    const GpuScatter scatter = {pinned_for_kernels(c, entries), pinned_for_kernels(c, places),
                                (float *)(uintptr_t)c->all_tables, sizeof *entries / sizeof(float)};
    launch_kernel(c, SCATTER, count, 1, 1, 512, 0, &scatter);
    for (; c->stale_count && !c->error; c->stale_count--) {
        c->is_stale[c->stale[c->stale_count - 1]] = 0;
    }
}
/* Update `expected` and `expected_ram` for a layer. Each change invalidates the graphs, so a layer that has had only some of its experts
 * must have all or none for `passes` passes first. */
static void expect_experts(Gpu *c, int at, int passes) {
    LayerExperts *held = c->held + at;
    const int has_all = held->there == c->model->layers[at].expert_count;
    const int actual = !held->there ? NO_EXPERTS : has_all ? ALL_EXPERTS : SOME_EXPERTS;
    held->steady_passes = actual == held->expected ? 0 : held->steady_passes + 1;
    if (actual != held->expected && (held->expected != SOME_EXPERTS || held->steady_passes > passes)) {
        held->expected = actual;
        c->memory++;
    }
    const int reaches_all = held->reachable == c->model->layers[at].expert_count;
    const int in_ram = !held->readable ? NO_EXPERTS : reaches_all ? ALL_EXPERTS : SOME_EXPERTS;
    c->memory += in_ram != held->expected_ram;
    held->expected_ram = in_ram;
}

/* -- slots --------------------------------------------------------------------------------------------------------- */

/* Return the slabs for experts of a size, or null if memory runs out. */
static Slabs *slabs_for(Gpu *c, int64_t bytes) {
    enum { SLAB_BYTES = 64 << 20, SLOTS_MAX = 32 };
    Slabs *slabs = c->slabs;
    while (slabs && slabs->slot_bytes != bytes) {
        slabs = slabs->next;
    }
    if (!slabs && (slabs = malloc(sizeof *slabs + sizeof(Slot) * EXPERTS_MAX * (size_t)c->model->layer_count))) {
        *slabs = (Slabs){c->slabs, bytes, least_of_two(SLOTS_MAX, greater_of(1, (int)(SLAB_BYTES / bytes)))};
        c->slabs = slabs;
    }
    return slabs;
}
/* Return the first slot that is a hole, or that has this expert; null if there is none. */
static Slot *find_slot(Slabs *slabs, int at, int number) {
    for (Slot *slot = slabs->slots; slot < slabs->slots + slabs->used; slot++) {
        if (slot->layer == at && (at == HOLE || slot->expert == number)) {
            return slot;
        }
    }
    return 0;
}
static int needs_slab(const Slabs *slabs) { return !slabs->holes && slabs->used % slabs->slots_per_slab == 0; }
/* Allocate a slot and return its address, or 0 if memory runs out. */
static uint64_t take_slot(Gpu *c, Slabs *slabs, int at, int number) {
    Slot *slot = slabs->holes ? find_slot(slabs, HOLE, 0) : slabs->slots + slabs->used;
    if (slabs->holes) {
        slabs->holes--;
    } else if (!needs_slab(slabs)) {
        slot->address = slot[-1].address + (uint64_t)slabs->slot_bytes;
        slabs->used++;
    } else if (!c->driver.allocate(&slot->address, (size_t)(slabs->slot_bytes * slabs->slots_per_slab))) {
        slabs->used++;
    } else {
        return 0;
    }
    slot->layer = at;
    slot->expert = number;
    return slot->address;
}
/* Move an expert into a hole. */
static void move_slot(Gpu *c, const Slabs *slabs, const Slot *from, Slot *hole) {
    const int64_t distance = (int64_t)(hole->address - from->address);
    GpuExpert moved = c->experts[from->layer][from->expert];
    for (int i = 0; i < PARTS_OF_EXPERT; i++) {
        moved.panels[i] += moved.panels[i] ? distance : 0;
        moved.bias[i] += moved.bias[i] ? distance / 4 : 0;
    }
    TRY(c->driver.copy(hole->address, from->address, (size_t)slabs->slot_bytes, c->driver.stream));
    set_entry(c, from->layer, from->expert, moved);
    *hole = (Slot){hole->address, from->layer, from->expert};
}
/* Move the last experts into the holes, and release the slabs that this empties. No upload may be under way. */
static void close_holes(Gpu *c, Slabs *slabs) {
    for (; slabs->holes && !c->error; slabs->holes--) {
        const Slot *last = slabs->slots + --slabs->used;
        if (last->layer != HOLE) {
            move_slot(c, slabs, last, find_slot(slabs, HOLE, 0));
        }
        if (slabs->used % slabs->slots_per_slab == 0) {
            TRY(c->driver.wait(c->driver.stream));
            TRY(c->driver.release(last->address));
        }
    }
    TRY(c->driver.wait(c->driver.stream)); /* an upload may take a slot that a copy still reads */
}
/* Remove an expert that has arrived on the GPU. This calls no driver function, and frees no memory for other uses. */
void meshmoe_gpu_evict(Gpu *c, int at, int number) {
    if (!is_on_gpu(c, at, number)) {
        return;
    }
    for (Slabs *slabs = c->slabs; slabs; slabs = slabs->next) {
        Slot *slot = find_slot(slabs, at, number);
        if (slot) {
            slot->layer = HOLE;
            slabs->holes++;
        }
    }
    set_entry(c, at, number, (GpuExpert){0});
}
/* Return the bytes of unused slots, which the driver counts as allocated. */
int64_t meshmoe_gpu_spare_bytes(const Gpu *c) {
    int64_t found = 0;
    for (const Slabs *slabs = c->slabs; slabs; slabs = slabs->next) {
        const int slots = divide_up(slabs->used, slabs->slots_per_slab) * slabs->slots_per_slab;
        found += (slots - slabs->used + slabs->holes) * slabs->slot_bytes;
    }
    return found;
}
/* Return the part of those that meshmoe_gpu_trim() would release. */
int64_t meshmoe_gpu_trimmable_bytes(const Gpu *c) {
    int64_t found = 0;
    for (const Slabs *slabs = c->slabs; slabs; slabs = slabs->next) {
        const int allocated = divide_up(slabs->used, slabs->slots_per_slab);
        const int needed = divide_up(slabs->used - slabs->holes, slabs->slots_per_slab);
        found += (allocated - needed) * slabs->slots_per_slab * slabs->slot_bytes;
    }
    return found;
}
/* Say that an expert's weights are pinned in RAM, or with null that they no longer are. Kernels reach them at their
 * address plus `offset`. */
void meshmoe_gpu_note_pinned(Gpu *c, int at, int number, const Expert *expert, int64_t offset) {
    GpuExpert entry = {0};
    if (expert && !c->forms[at].up.outputs) {
        c->forms[at] = *expert;
    }
    if (expert && like_others(c->forms + at, expert) && has_kernels(c, expert)) {
        const Matrix *of[] = {&expert->up, &expert->gate, &expert->down};
        for (int i = 0; i < PARTS_OF_EXPERT; i++) {
            entry.panels[i] = of[i]->outputs ? of[i]->panels + offset : 0;
            entry.bias[i] = of[i]->outputs && of[i]->bias ? of[i]->bias + offset / 4 : 0;
            entry.factor[i] = of[i]->factor;
        }
        entry.is_in_ram = 1;
    }
    c->held[at].pinned[number] = expert;
    set_entries(c, at, number, c->experts[at][number], entry);
}
const OffloadMeasures *meshmoe_gpu_measures(const Gpu *c) { return &c->measures; }
