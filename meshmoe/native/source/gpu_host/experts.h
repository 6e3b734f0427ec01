/* Storage of experts in GPU memory. meshmoe.engine.backends.native.gpu decides which experts go there. */
#pragma once
#include "gpu_host/memory.h"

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
static void send_expert(Gpu *c, const Expert *e, const GpuExpert *to) {
    const Matrix *of[] = {&e->up, &e->gate, &e->down};
    for (int i = 0; i < 3; i++) {
        if (to->panels[i]) {
            TRY(c->driver.send((uint64_t)(uintptr_t)to->panels[i], of[i]->panels, (size_t)matrix_bytes(of[i]),
                               c->driver.stream));
        }
        if (to->bias[i]) {
            TRY(c->driver.send((uint64_t)(uintptr_t)to->bias[i], of[i]->bias, 4 * (size_t)of[i]->outputs,
                               c->driver.stream));
        }
    }
}
static void send_table_entry(Gpu *c, int at, int number) {
    TRY(c->driver.send(c->tables[at] + sizeof(GpuExpert) * (uint64_t)number, c->experts[at] + number, sizeof(GpuExpert),
                       c->driver.stream));
}

/* Allocate a slot and return its address, or 0 if memory runs out. */
static uint64_t take_slot(Gpu *c, int at, int number, int64_t bytes) {
    enum { SLAB_BYTES = 64 << 20, SLOTS_MAX = 32 };
    Slabs *slabs = c->slabs;
    while (slabs && slabs->slot_bytes != bytes) {
        slabs = slabs->next;
    }
    if (!slabs) {
        slabs = malloc(sizeof *slabs + sizeof(Slot) * EXPERTS_MAX * (size_t)c->model->layer_count);
        if (!slabs) {
            return 0;
        }
        *slabs = (Slabs){c->slabs, bytes, least_of_two(SLOTS_MAX, greater_of(1, (int)(SLAB_BYTES / bytes))), 0};
        c->slabs = slabs;
    }
    Slot *slot = slabs->slots + slabs->used;
    *slot = (Slot){slabs->used % slabs->slots_per_slab ? slot[-1].address + (uint64_t)bytes : 0, at, number};
    if (!slot->address && c->driver.allocate(&slot->address, (size_t)(bytes * slabs->slots_per_slab))) {
        return 0;
    }
    slabs->used++;
    return slot->address;
}
/* Free a slot by moving the last slot's expert into it. */
static void free_slot(Gpu *c, Slabs *slabs, Slot *slot) {
    const Slot last = slabs->slots[--slabs->used];
    const int64_t distance = (int64_t)(slot->address - last.address);
    GpuExpert *moved = c->experts[last.layer] + last.expert;
    if (distance) {
        for (int i = 0; i < PARTS_OF_EXPERT; i++) {
            moved->panels[i] += moved->panels[i] ? distance : 0;
            moved->bias[i] += moved->bias[i] ? distance / 4 : 0;
        }
        *slot = (Slot){slot->address, last.layer, last.expert};
        TRY(c->driver.copy(slot->address, last.address, (size_t)slabs->slot_bytes, c->driver.stream));
        send_table_entry(c, last.layer, last.expert);
    }
    if (slabs->used % slabs->slots_per_slab == 0) {
        TRY(c->driver.wait(c->driver.stream));
        TRY(c->driver.release(last.address));
    }
}
static void drop_expert(Gpu *c, int at, int number) {
    for (Slabs *slabs = c->slabs; slabs; slabs = slabs->next) {
        for (Slot *slot = slabs->slots; slot < slabs->slots + slabs->used; slot++) {
            if (slot->layer == at && slot->expert == number) {
                free_slot(c, slabs, slot);
            }
        }
    }
    c->experts[at][number] = (GpuExpert){0};
    c->there[at]--;
}
/* Return the bytes of unused slots, which the driver counts as allocated. */
int64_t meshmoe_gpu_spare_bytes(const Gpu *c) {
    int64_t found = 0;
    for (const Slabs *slabs = c->slabs; slabs; slabs = slabs->next) {
        found +=
            (divide_up(slabs->used, slabs->slots_per_slab) * slabs->slots_per_slab - slabs->used) * slabs->slot_bytes;
    }
    return found;
}

/* Copy an expert to the GPU, or remove it if `expert` is null. Returns the bytes that it takes there, or 0 if it does
 * not fit or its format differs from the layer's other experts. */
int64_t meshmoe_gpu_place(Gpu *c, int at, int number, const Expert *expert) {
    GpuExpert *own = c->experts[at] + number;
    TRY(c->driver.enter(c->driver.context));
    if (own->panels[UP]) {
        drop_expert(c, at, number);
    }
    if (expert && !c->forms[at].up.outputs) {
        c->forms[at] = *expert;
    }
    const uint64_t slot =
        expert && like_others(c->forms + at, expert) ? take_slot(c, at, number, expert_bytes(expert)) : 0;
    int64_t size = 0;
    if (slot) {
        *own = expert_at(expert, slot, &size);
        const double began_s = now_s();
        send_expert(c, expert, own);
        TRY(c->driver.wait(c->driver.stream));
        least_time(&c->send_s, began_s, (double)size);
        c->there[at]++;
    }
    send_table_entry(c, at, number);
    TRY(c->driver.wait(c->driver.stream));
    return size;
}
