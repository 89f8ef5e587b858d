// Several weighted sums of the same float32 vectors, in float64 and in one pass over memory.
#include <stdint.h>

enum { COLUMNS_IN_CACHE = 2048 };

// Each product and each addition is rounded, in the order of the rows, so NumPy gives the same bits.
static void add_rows(double *restrict sum, const double *w, const float *const *rows, int64_t count, int64_t first,
                     int64_t end) {
    int64_t r = 0;
    for (; r + 4 <= count; r += 4) {
        const float *a = rows[r], *b = rows[r + 1], *c = rows[r + 2], *d = rows[r + 3];
        double wa = w[r], wb = w[r + 1], wc = w[r + 2], wd = w[r + 3];
        for (int64_t i = first; i < end; i++) sum[i] = sum[i] + wa * a[i] + wb * b[i] + wc * c[i] + wd * d[i];
    }
    for (; r < count; r++) {
        const float *a = rows[r];
        double wa = w[r];
        for (int64_t i = first; i < end; i++) sum[i] += wa * a[i];
    }
}

// sums (num_sums, size) = weights (num_sums, num_rows) @ rows (num_rows, size)
__attribute__((visibility("default"))) void fedsim_weighted_sums(double *sums, const double *weights,
                                                                 const float *const *rows, int64_t num_sums,
                                                                 int64_t num_rows, int64_t size) {
    for (int64_t first = 0; first < size; first += COLUMNS_IN_CACHE) {
        int64_t end = first + COLUMNS_IN_CACHE < size ? first + COLUMNS_IN_CACHE : size;
        for (int64_t s = 0; s < num_sums; s++) {
            for (int64_t i = first; i < end; i++) sums[s * size + i] = 0.0;
            add_rows(sums + s * size, weights + s * num_rows, rows, num_rows, first, end);
        }
    }
}
