/* Draw the batches that `draw_batches` in batches.py defines, with the random bits of rng.py. */
#include "network.h"

static uint64_t hash(uint64_t state, uint64_t high, Index coordinate) {
    uint64_t z = state + 0x9E3779B97F4A7C15U * ((uint64_t)coordinate + high);
    z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9U;
    z = (z ^ (z >> 27)) * 0x94D049BB133111EBU;
    return z ^ (z >> 31);
}

static Index find_bucket(int64_t key, Index count) { return (Index)((((uint64_t)key >> 31) * (uint64_t)count) >> 32); }

/* Sort 0 to count - 1 by their random keys, stably. The keys are uniform, so buckets leave little to insertion. */
static void shuffle(const Draw *draw, Index client, Index epoch, Index count) {
    int64_t *order = draw->scratch, *keys = order + count, *ends = keys + count;
    uint64_t state = hash(hash(draw->low, draw->high, client), draw->high, epoch);
    FOR (i, count) ends[i] = 0;
    FOR (i, count) {
        keys[i] = (int64_t)(hash(state, draw->high, i) >> 1);
        ends[find_bucket(keys[i], count)]++;
    }
    FOR (i, count - 1) ends[i + 1] += ends[i];
    for (Index i = count - 1; i >= 0; i--) order[--ends[find_bucket(keys[i], count)]] = i;
    FOR (i, count) {
        Index example = order[i], at = i;
        for (; at > 0 && keys[order[at - 1]] > keys[example]; at--) order[at] = order[at - 1];
        order[at] = example;
    }
}

/* Fill one client's positions [step][width] and sizes [step], which begin as zeros. */
static void draw_client(const Draw *draw, Index client, Index count, int64_t *positions, int64_t *sizes) {
    Index full = least(count, draw->width), usable = draw->drops_last ? count / full * full : count;
    Index epoch = 0, at = 0;
    for (Index k = 0; k < draw->steps && (!draw->epochs || epoch < draw->epochs); k++) {
        int64_t *batch = positions + k * draw->width;
        sizes[k] = draw->epochs ? least(full, usable - at) : full;
        FOR (i, sizes[k]) {
            if (at == 0 && count > full) shuffle(draw, client, epoch, count);
            batch[i] = count > full ? draw->scratch[at] : at;
            if (++at == usable) {
                at = 0;
                epoch++;
            }
        }
        for (Index i = sizes[k]; i < draw->width; i++) batch[i] = batch[i - 1];
    }
}

void fedsim_draw_batches(const Draw *draw) {
    FOR (n, draw->num_clients)
        if (draw->counts[n] > 0)
            draw_client(draw, draw->clients[n], draw->counts[n], draw->positions + n * draw->steps * draw->width,
                        draw->sizes + n * draw->steps);
}
