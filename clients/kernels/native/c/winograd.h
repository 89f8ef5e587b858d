/* The transforms of Winograd's algorithm (Lavin and Gray, CVPR 2016). With a filter g and `points` inputs d,
 *
 *     four outputs = A^T (S G g * B^T d).
 *
 * A filter of 3 takes the points 0, 1, -1, 2, -2 and infinity. A filter of 5 also takes 1/2 and -1/2. G and A evaluate
 * a polynomial at the points, and S is diagonal. The backward pass uses the transposes. */
#pragma once

#include "vector.h"

enum { MAX_POINTS = 8 };

INLINE float get_scale(Index points, Index i) {
    static const float SIX[] = {1.F / 4, -1.F / 6, -1.F / 6, 1.F / 24, 1.F / 24, 1};
    static const float EIGHT[] = {1, -2.F / 9, -2.F / 9, 1.F / 90, 1.F / 90, 32.F / 45, 32.F / 45, 1};
    return points == 6 ? SIX[i] : EIGHT[i];
}

INLINE float get_power(Index pair, Index exponent) {
    float power = (float)(1 << exponent);
    return pair == 0 ? 1 : pair == 1 ? power : 1 / power;
}

/* A sum gives the same bits as a multiply-add with the factor 1, and has its own execution units. */
INLINE Vec add_multiple(Vec a, float factor, Vec b) { return factor == 1 ? add(a, b) : plus_times(a, factor, b); }

INLINE void butterfly(Vec even, float factor, Vec odd, Vec *pair) {
    pair[0] = add_multiple(even, factor, odd);
    pair[1] = factor == 1 ? sub(even, odd) : plus_times(even, -factor, odd);
}

/* G or A: the values of a polynomial with `size` coefficients. */
INLINE void evaluate(Index points, Index size, const Vec *g, Vec *u) {
    u[0] = g[0];
    UNROLL (pair, points / 2 - 1) {
        Vec even = add_multiple(g[0], get_power(pair, 2), g[2]), odd = g[1];
        if (size > 3) odd = add_multiple(odd, get_power(pair, 2), g[3]);
        if (size > 4) even = add_multiple(even, get_power(pair, 4), g[4]);
        butterfly(even, get_power(pair, 1), odd, u + 1 + 2 * pair);
    }
    u[points - 1] = g[size - 1];
}

/* G^T or A^T */
INLINE void evaluate_transposed(Index points, Index size, const Vec *u, Vec *g) {
    UNROLL (pair, points / 2 - 1) {
        Vec parts[2];
        butterfly(u[1 + 2 * pair], 1, u[2 + 2 * pair], parts);
        UNROLL (i, size) g[i] = pair ? add_multiple(g[i], get_power(pair, i), parts[i % 2]) : parts[i % 2];
    }
    g[0] = add(g[0], u[0]);
    g[size - 1] = add(g[size - 1], u[points - 1]);
}

INLINE Vec combine(Vec a, float p, Vec b, float q, Vec c) { return add_multiple(add_multiple(a, p, b), q, c); }

/* B^T */
INLINE void transform_input(Index points, const Vec *d, Vec *t) {
    if (points == 6) {
        t[0] = combine(d[4], -5, d[2], 4, d[0]);
        butterfly(plus_times(d[4], -4, d[2]), 1, plus_times(d[3], -4, d[1]), t + 1);
        butterfly(sub(d[4], d[2]), 2, sub(d[3], d[1]), t + 3);
        t[5] = combine(d[5], -5, d[3], 4, d[1]);
        return;
    }
    t[0] = plus_times(sub(d[0], d[6]), 5.25F, sub(d[4], d[2]));
    butterfly(combine(d[6], 1, d[2], -4.25F, d[4]), 1, combine(d[5], 1, d[1], -4.25F, d[3]), t + 1);
    butterfly(combine(d[6], 0.25F, d[2], -1.25F, d[4]), 2, combine(d[5], 0.25F, d[1], -1.25F, d[3]), t + 3);
    butterfly(combine(d[6], 4, d[2], -5, d[4]), 0.5F, combine(d[5], 4, d[1], -5, d[3]), t + 5);
    t[7] = plus_times(sub(d[7], d[1]), 5.25F, sub(d[3], d[5]));
}

/* B */
INLINE void transform_input_transposed(Index points, const Vec *t, Vec *d) {
    Vec even1 = add(t[1], t[2]), odd1 = sub(t[1], t[2]), even2 = add(t[3], t[4]), odd2 = sub(t[3], t[4]);
    d[points - 1] = t[points - 1];
    if (points == 6) {
        d[0] = times(4, t[0]);
        d[1] = plus_times(times(-2, odd2), 4, sub(t[5], odd1));
        d[2] = sub(plus_times(times(-4, even1), -5, t[0]), even2);
        d[3] = combine(odd1, 2, odd2, -5, t[5]);
        d[4] = add(add(t[0], even1), even2);
        return;
    }
    Vec even3 = add(t[5], t[6]), odd3 = sub(t[5], t[6]);
    d[0] = t[0];
    d[1] = combine(sub(odd1, t[7]), 0.5F, odd2, 2, odd3);
    d[2] = combine(plus_times(even1, -5.25F, t[0]), 0.25F, even2, 4, even3);
    d[3] = combine(times(5.25F, t[7]), -4.25F, odd1, -2.5F, add(odd2, odd3));
    d[4] = combine(plus_times(times(5.25F, t[0]), -4.25F, even1), -1.25F, even2, -5, even3);
    d[5] = combine(plus_times(odd1, -5.25F, t[7]), 2, odd2, 0.5F, odd3);
    d[6] = add(sub(even1, t[0]), add(even2, even3));
}
