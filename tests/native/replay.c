/* Repeats calls on another kind of processor, compiled together with the library: names each whose outputs have other bits,
 * then tells how many there were. `recording.py` writes them down, with all memory that they read, as an image that has to
 * lie at IMAGE. */
#ifdef BARE
#include "bare.h"
#else
#include <fcntl.h>
#include <stdio.h>
#include <sys/mman.h>
#endif
#include "meshmoe.c"

enum { IMAGE = 0x10400000 };

typedef struct Call {
    const struct Call *next;
    const char *name, *function;
    void *arguments[3];
    const void *expected;
    int64_t bytes;
} Call;

static const void *repeat(const Call *c) {
    void *const *a = c->arguments;
    if (*c->function == 'p') { /* pack: published, matrix, panels */
        meshmoe_pack(a[0], a[1], a[2]);
        return a[2];
    }
    if (*c->function == 'm') { /* multiply: matrix, x, rows */
        float *y = malloc(c->bytes);
        return meshmoe_product(0, a[0], a[1], (int)(intptr_t)a[2], y) ? y : 0;
    }
    if (*c->function == 'e') { /* encode: encoder, batch, layer */
        const EncoderBatch *batch = a[1];
        const int layer = (int)(intptr_t)a[2];
        return meshmoe_encode(a[0], batch, &(Workspace){0}, layer, layer + 1) ? batch->x : 0;
    }
    const Model *m = a[0]; /* run: model, rows, how many */
    const int rows = (int)(intptr_t)a[2];
    Workspace b = {0};
    if (!meshmoe_fit(&b, m, rows, rows)) {
        return 0;
    }
    memcpy(b.rows, a[1], sizeof(Row) * (size_t)rows);
    return meshmoe_run(m, &b, 0, m->layer_count) == m->layer_count ? b.logits : 0;
}

#ifdef BARE
int main(void) {
#else
int main(int count, char **names) {
    int file = open(names[count - 1], O_RDONLY);
    if (mmap((void *)IMAGE, 1 << 28, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_FIXED, file, 0) == MAP_FAILED) {
        return 1;
    }
#endif
    int calls = 0;
    for (const Call *c = *(const Call **)IMAGE; c; c = c->next, calls++) {
        const void *found = repeat(c);
        if (!found || memcmp(found, c->expected, (size_t)c->bytes)) {
            puts(c->name);
        }
    }
    char told[] = "0000 calls";
    for (int at = 3; at >= 0; at--, calls /= 10) {
        told[at] = (char)('0' + calls % 10);
    }
    return puts(told) < 0;
}
