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

/* `fedsim_sum_rows` for the consecutive rows (count, size). With `places`, row r has the weight w[places[r]]. */
static void add_rows(double *to, const double *from, const double *w, const Index *places, const float *rows,
                     Index count, Index size) {
    enum { ROWS_PER_PASS = 16 };
    for (Index first = 0; first < most(count, 1); first += ROWS_PER_PASS) {
        const float *part[ROWS_PER_PASS] = {0};
        double weights[ROWS_PER_PASS] = {0};
        Index taken = least(count - first, ROWS_PER_PASS);
        FOR (r, taken) part[r] = rows + (first + r) * size;
        FOR (r, taken) weights[r] = w[places ? places[first + r] : first + r];
        sum_columns(to, first ? to : from, NULL, weights, part, taken, 0, size);
    }
}

void fedsim_add_rows(double *to, const double *from, const double *w, const float *rows, Index count, Index size) {
    add_rows(to, from, w, NULL, rows, count, size);
}

/* total + sum_i ||fresh_i delta_i + stale_i h_i||^2, rounded as in Python's `SquaredNorms`. */
static double add_squares(double total, const double *fresh, const double *stale, const LaneRows *lane) {
    Index k = 0;
    FOR (i, lane->count) {
        double square = fresh[i] * fresh[i] * lane->squares[i];
        if (stale && k < lane->num_stored && lane->owners[k] == i) {
            double products[2];
            sum_products(2, products, lane->updates + i * lane->size, lane->stored + k++ * lane->size, lane->size);
            square += stale[i] * (2 * fresh[i] * products[0] + stale[i] * products[1]);
        }
        total += square;
    }
    return total;
}

/* Add a lane to several sums. For each in turn, `weights` has the fresh ones (count) and then any stale ones. */
void fedsim_add_lane(const LaneRows *lane, const LaneSum *sums, Index num_sums, const double *weights) {
    FOR (s, num_sums) {
        double *total = sums[s].total;
        const double *stale = sums[s].has_stale ? weights + lane->count : NULL;
        if (sums[s].is_squared) {
            *total = add_squares(sums[s].is_new ? 0 : *total, weights, stale, lane);
        } else {
            add_rows(total, sums[s].is_new ? NULL : total, weights, NULL, lane->updates, lane->count, lane->size);
            if (stale) add_rows(total, total, stale, lane->owners, lane->stored, lane->num_stored, lane->size);
        }
        weights += (stale ? 2 : 1) * lane->count;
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
