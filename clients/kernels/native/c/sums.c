/* Sums of float32 vectors in float64. */
#include "network.h"

/* In float64, no square of a float32 overflows or vanishes. */
double fedsim_sum_squares(const float *x, Index count) {
    enum { CHAINS = 16 };
    double sums[CHAINS] = {0}, total = 0;
    Index i = 0;
    for (; i + CHAINS <= count; i += CHAINS)
        FOR (k, CHAINS) sums[k] += (double)x[i + k] * x[i + k];
    for (; i < count; i++) total += (double)x[i] * x[i];
    FOR (k, CHAINS) total += sums[k];
    return total;
}

enum { COLUMNS_IN_CACHE = 2048 };

/* Each product and each addition is rounded, in the order of the rows, so NumPy gives the same bits. */
void fedsim_add_rows(double *restrict sum, const double *w, const float *const *rows, Index count, Index first,
                     Index end) {
    Index r = 0;
    for (; r + 4 <= count; r += 4) {
        const float *a = rows[r], *b = rows[r + 1], *c = rows[r + 2], *d = rows[r + 3];
        double wa = w[r], wb = w[r + 1], wc = w[r + 2], wd = w[r + 3];
        for (Index i = first; i < end; i++) sum[i] = sum[i] + wa * a[i] + wb * b[i] + wc * c[i] + wd * d[i];
    }
    for (; r < count; r++) {
        const float *a = rows[r];
        double wa = w[r];
        for (Index i = first; i < end; i++) sum[i] += wa * a[i];
    }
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
