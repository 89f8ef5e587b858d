/* Add multiples of patches to the gradient of one filter, for convolution_winners.c. */
#include "convolution.h"
#include "wide.h"

enum { MAX_SUMS = 12 };

/* dw += the sum of the terms, each times `rows` rows and `vectors` vectors of its patch. */
INLINE void add_terms(Index rows, Index vectors, const Plan *p, const float *terms, Index count, const float *x,
                      float *dw) {
    Vec sum[MAX_SUMS];
    Index run = p->run;
    UNROLL (r, rows)
        UNROLL (v, vectors) sum[r * vectors + v] = zero();
    Index t = 0;
    do {
        const float *patch = x + p->term_offsets[t];
        Vec g = splat(terms[t]);
        UNROLL (r, rows)
            UNROLL (v, vectors)
                sum[r * vectors + v] = mad(g, load(patch + r * p->x_row + v * LANES), sum[r * vectors + v]);
    } while (++t < count);
    UNROLL (r, rows)
        UNROLL (v, vectors) add_to(dw + r * run + v * LANES, sum[r * vectors + v]);
}

void TWIN(add_patches)(const Plan *p, const float *terms, Index count, const float *x, float *dw) {
    WIDEN_IF(fills_wide(p->run), add_patches, p, terms, count, x, dw);
    Index height = p->layer->window.height, length = p->run / LANES, parts = divide_up(length, MAX_SUMS);
    Index widest = divide_up(length, parts), tallest = least(5, MAX_SUMS / widest);
    for (Index r = 0; r < height; r += tallest)
        for (Index v = 0; v < length; v += widest) {
            const float *from = x + r * p->x_row + v * LANES;
            float *to = dw + r * p->run + v * LANES;
        // clang-format off
#define SHAPE(R, V) case (R) * 16 + (V): add_terms(R, V, p, terms, count, from, to); break;
        switch (least(tallest, height - r) * 16 + least(widest, length - v)) {
            SHAPE(1, 1) SHAPE(1, 2) SHAPE(1, 3) SHAPE(1, 4) SHAPE(1, 5) SHAPE(1, 6)
            SHAPE(1, 7) SHAPE(1, 8) SHAPE(1, 9) SHAPE(1, 10) SHAPE(1, 11) SHAPE(1, 12)
            SHAPE(2, 1) SHAPE(2, 2) SHAPE(2, 3) SHAPE(2, 4) SHAPE(2, 5) SHAPE(2, 6)
            SHAPE(3, 1) SHAPE(3, 2) SHAPE(3, 3) SHAPE(3, 4)
            SHAPE(4, 1) SHAPE(4, 2) SHAPE(4, 3) SHAPE(5, 1) SHAPE(5, 2)
            default: __builtin_trap();
        }
            // clang-format on
        }
}
