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

/* total += the sum over the rows, in order, of weight * row. Each product is rounded, as NumPy's are. */
EXPORT void fedsim_add_rows(double *total, const double *weights, const float *rows, Index count, Index size) {
    enum { WIDTH = 32 };
    Index first = 0;
    for (; first + WIDTH <= size; first += WIDTH) {
        double sums[WIDTH] = {0};
        FOR (r, count)
            FOR (i, WIDTH) sums[i] += weights[r] * rows[r * size + first + i];
        FOR (i, WIDTH) total[first + i] += sums[i];
    }
    for (; first < size; first++) {
        double sum = 0;
        FOR (r, count) sum += weights[r] * rows[r * size + first];
        total[first] += sum;
    }
}
