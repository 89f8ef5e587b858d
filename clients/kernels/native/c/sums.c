/* Sums of float32 vectors in float64. */
#include "network.h"

enum { CHAINS = 16, QUADS = CHAINS / 4 };

/* Four doubles at any address. */
typedef double Quad __attribute__((vector_size(32), aligned(8)));
#define QUAD_OF(x) ((Quad){(x)[0], (x)[1], (x)[2], (x)[3]})

/* x . y, and y . y if `num_results` is 2. In float64, no product of two float32 is rounded, overflows or vanishes. */
INLINE void sum_products(Index num_results, double *results, const float *x, const float *y, Index count) {
    const float *left[] = {x, y};
    Quad sums[2][QUADS] = {0};
    Index whole = count / CHAINS * CHAINS;
    for (Index i = 0; i < whole; i += CHAINS) {
        UNROLL (r, num_results) prefetch(left[r], i + AHEAD);
        UNROLL (q, QUADS)
            UNROLL (r, num_results) sums[r][q] += QUAD_OF(left[r] + i + 4 * q) * QUAD_OF(y + i + 4 * q);
    }
    UNROLL (r, num_results) {
        double total = 0;
        for (Index i = whole; i < count; i++) total += (double)left[r][i] * y[i];
        UNROLL (q, QUADS)
            UNROLL (k, 4) total += sums[r][q][k];
        results[r] = total;
    }
}

double fedsim_sum_squares(const float *x, Index count) {
    double result = 0;
    sum_products(1, &result, x, x, count);
    return result;
}

/* results [row] = x . y for the rows of x and y (count, size) */
void fedsim_multiply_rows(double *results, const float *x, const float *y, Index count, Index size) {
    FOR (r, count) {
        if (x == y) results[r] = fedsim_sum_squares(x + r * size, size);
        else sum_products(1, results + r, x + r * size, y + r * size, size);
    }
}

/* results [row][x . y, y . y] */
void fedsim_multiply_and_square(double *results, const float *x, const float *y, Index count, Index size) {
    FOR (r, count) sum_products(2, results + 2 * r, x + r * size, y + r * size, size);
}

/* to = onto + (from + w[0] rows[0] + w[1] rows[1] + ...), where `from` and `onto` may each be null or `to`.
 * Each product and each addition is rounded, in the order of the rows, so NumPy gives the same bits. */
static void sum_columns(double *to, const double *from, const double *onto, const double *w, const float *const *rows,
                        Index count, Index first, Index end) {
    Index i = first;
    for (; i + CHAINS <= end; i += CHAINS) {
        Quad sum[QUADS];
        UNROLL (line, 2) prefetch((const float *)(to + i), AHEAD + line * CHAINS);
        UNROLL (q, QUADS) sum[q] = from ? ((const Quad *)(from + i))[q] : (Quad){0};
        FOR (r, count) {
            prefetch(rows[r], i + AHEAD / 2);
            UNROLL (q, QUADS) sum[q] += w[r] * QUAD_OF(rows[r] + i + 4 * q);
        }
        UNROLL (q, QUADS) ((Quad *)(to + i))[q] = onto ? ((const Quad *)(onto + i))[q] + sum[q] : sum[q];
    }
    for (; i < end; i++) {
        double sum = from ? from[i] : 0;
        FOR (r, count) sum += w[r] * rows[r][i];
        to[i] = onto ? onto[i] + sum : sum;
    }
}

void fedsim_sum_rows(double *to, const double *from, const double *onto, const double *w, const float *const *rows,
                     Index count, Index size) {
    sum_columns(to, from, onto, w, rows, count, 0, size);
}

/* `fedsim_sum_rows` for the consecutive rows (count, size). */
void fedsim_add_rows(double *to, const double *from, const double *w, const float *rows, Index count, Index size) {
    enum { ROWS_PER_PASS = 16 };
    for (Index first = 0; first < most(count, 1); first += ROWS_PER_PASS) {
        const float *part[ROWS_PER_PASS] = {0};
        Index taken = least(count - first, ROWS_PER_PASS);
        FOR (r, taken) part[r] = rows + (first + r) * size;
        sum_columns(to, first ? to : from, NULL, w + first, part, taken, 0, size);
    }
}

/* sums (num_sums, size) = weights (num_sums, num_rows) @ rows (num_rows, size) */
void fedsim_weighted_sums(double *sums, const double *weights, const float *const *rows, Index num_sums, Index num_rows,
                          Index size) {
    enum { COLUMNS_IN_CACHE = 2048, ROWS_PER_PASS = 4 };
    for (Index first = 0; first < size; first += COLUMNS_IN_CACHE)
        FOR (s, num_sums)
            for (Index r = 0; r < most(num_rows, 1); r += ROWS_PER_PASS)
                sum_columns(sums + s * size, r ? sums + s * size : NULL, NULL, weights + s * num_rows + r, rows + r,
                            least(num_rows - r, ROWS_PER_PASS), first, least(first + COLUMNS_IN_CACHE, size));
}
