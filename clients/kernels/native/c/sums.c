/* Sums of float32 vectors in float64. */
#include "network.h"

/* In float64, no product of two float32 is rounded, overflows or vanishes. */
INLINE double sum_products(const float *x, const float *y, Index count) {
    enum { CHAINS = 16 };
    double sums[CHAINS] = {0}, total = 0;
    Index i = 0;
    for (; i + CHAINS <= count; i += CHAINS)
        FOR (k, CHAINS) sums[k] += (double)x[i + k] * y[i + k];
    for (; i < count; i++) total += (double)x[i] * y[i];
    FOR (k, CHAINS) total += sums[k];
    return total;
}

double fedsim_sum_squares(const float *x, Index count) { return sum_products(x, x, count); }

double fedsim_sum_products(const float *x, const float *y, Index count) {
    return x == y ? fedsim_sum_squares(x, count) : sum_products(x, y, count);
}

enum { COLUMNS_IN_CACHE = 2048, ROWS_PER_PASS = 4 };

INLINE void add_few_rows(Index count, double *restrict sum, const double *w, const float *const *rows, Index first,
                         Index end) {
    double weight[ROWS_PER_PASS];
    const float *row[ROWS_PER_PASS];
    UNROLL (r, count) {
        weight[r] = w[r];
        row[r] = rows[r];
    }
    for (Index i = first; i < end; i++) {
        double total = sum[i];
        UNROLL (r, count) total += weight[r] * row[r][i];
        sum[i] = total;
    }
}

/* Each product and each addition is rounded, in the order of the rows, so NumPy gives the same bits. */
void fedsim_add_rows(double *restrict sum, const double *w, const float *const *rows, Index count, Index first,
                     Index end) {
    for (Index r = 0; r < count; r += ROWS_PER_PASS)
        UNROLL (k, ROWS_PER_PASS)
            if (least(count - r, ROWS_PER_PASS) == k + 1) add_few_rows(k + 1, sum, w + r, rows + r, first, end);
}

/* sums (num_sums, size) = weights (num_sums, num_rows) @ rows (num_rows, size) */
void fedsim_weighted_sums(double *sums, const double *weights, const float *const *rows, Index num_sums, Index num_rows,
                          Index size) {
    for (Index first = 0; first < size; first += COLUMNS_IN_CACHE) {
        Index end = least(first + COLUMNS_IN_CACHE, size);
        for (Index s = 0; s < num_sums; s++) {
            for (Index i = first; i < end; i++) sums[s * size + i] = 0.0;
            fedsim_add_rows(sums + s * size, weights + s * num_rows, rows, num_rows, first, end);
        }
    }
}
