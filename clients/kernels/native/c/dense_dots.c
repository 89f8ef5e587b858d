/* The dot products of a dense layer's forward pass. Eight lanes sum each one, so a wide vector serves two units. */
#include "dense.h"
#include "wide.h"

/* A tile has the sums of four units, in VECTORS vectors, for each of its examples. */
enum { VECTORS = 4 / EIGHTS, MAX_EXAMPLES = 12 / VECTORS };

INLINE void add_products(Index examples, Index lanes, const float *const *w, const float *x, Index x_row, Index i,
                         Vec sum[MAX_EXAMPLES][VECTORS]) {
    Vec input[MAX_EXAMPLES];
    UNROLL (n, examples) input[n] = in_register(repeat_eight(x + n * x_row + i, lanes));
    UNROLL (v, VECTORS) {
        Vec weight = in_register(load_eights(w + v * EIGHTS, i, lanes));
        UNROLL (n, examples) sum[n][v] = mad(weight, input[n], sum[n][v]);
    }
}

/* Add the dot products of four rows of weights with some examples to y. Meanwhile, fetch the rows at `ahead`. */
INLINE void add_tile(Index examples, const Layer *layer, const float *const *w, const float *x, float *y, Index length,
                     Index ahead) {
    Vec sum[MAX_EXAMPLES][VECTORS];
    UNROLL (n, examples)
        UNROLL (v, VECTORS) sum[n][v] = zero();
    Index whole = length / NARROW * NARROW, x_row = layer->x.example, y_row = layer->y.example;
    if (whole < length) add_products(examples, (length - whole) & (NARROW - 1), w, x, x_row, whole, sum);
    for (Index i = 0; i < whole; i += NARROW) {
        add_products(examples, NARROW, w, x, x_row, i, sum);
        UNROLL (row, EIGHTS) prefetch(w[row], ahead + i);
    }
    UNROLL (n, examples) add_four_sums(y + n * y_row, sum[n]);
}

void TWIN(dense_add_dots)(const Layer *layer, const float *weights, Index first, Index end, Index from, Index length) {
    WIDEN_IF(true, dense_add_dots, layer, weights, first, end, from, length);
    Index in = layer->x.channels, out = layer->y.channels;
    for (Index unit = 0; unit < out; unit += 4) {
        const float *w[4];
        UNROLL (k, 4) w[k] = weights + least(unit + k, out - 1) * in + from;
        for (Index n = first, turn = 0; n < end; turn++) {
            const float *x = values_of(&layer->x, n) + from;
            float *y = values_of(&layer->y, n) + unit;
            Index ahead = (4 + least(turn, VECTORS - 1) * EIGHTS) * in;
            /* The last two tiles share their examples, because a tile with few sums waits for each multiply-add. */
            Index left = end - n, examples = left <= MAX_EXAMPLES ? left : least(MAX_EXAMPLES, divide_up(left, 2));
            UNROLL (count, MAX_EXAMPLES)
                if (examples == count + 1) add_tile(count + 1, layer, w, x, y, length, ahead);
            n += examples;
        }
    }
}
