/* Compare `fedsim_add_lane` with plain loops, on small integers, whose sums are exact in any order.
 * Each array has its exact size, so that a sanitizer sees any access beyond it. */
#include "../../clients/kernels/native/c/network.h"

#include <stdlib.h>

/* The bits of a sum's number select these. */
enum { IS_NEW = 1, HAS_STALE = 2, IS_SQUARED = 4, NUM_SUMS = 8 };

static void *allocate(Index count, size_t size) {
    void *array = calloc((size_t)count, size);
    if (!array) abort();
    return array;
}

/* Each total starts at 1, and the even clients have a stored update. */
static bool is_right(const LaneRows *lane, const LaneSum *sum, const double *weights) {
    double squares = !sum->is_new;
    FOR (j, lane->size) {
        double total = !sum->is_new;
        FOR (i, lane->count) {
            double term = weights[i] * lane->updates[i * lane->size + j];
            if (sum->has_stale && i % 2 == 0) term += weights[lane->count + i] * lane->stored[i / 2 * lane->size + j];
            total += term;
            squares += term * term;
        }
        if (!sum->is_squared && sum->total[j] != total) return false;
    }
    return !sum->is_squared || *sum->total == squares;
}

static bool check_sums(const LaneRows *lane) {
    Index num_weights = NUM_SUMS * lane->count * 3 / 2, first = 0;
    double *weights = allocate(num_weights, sizeof(double));
    FOR (k, num_weights) weights[k] = (double)(k % 11 - 4);
    LaneSum sums[NUM_SUMS];
    FOR (s, NUM_SUMS) {
        Index size = s & IS_SQUARED ? 1 : lane->size;
        sums[s] = (LaneSum){allocate(size, sizeof(double)), s & IS_NEW, s & HAS_STALE, s & IS_SQUARED};
        FOR (j, size) sums[s].total[j] = 1;
    }
    fedsim_add_lane(lane, sums, NUM_SUMS, weights);
    bool are_right = true;
    FOR (s, NUM_SUMS) {
        are_right &= is_right(lane, sums + s, weights + first);
        first += (sums[s].has_stale ? 2 : 1) * lane->count;
        free(sums[s].total);
    }
    free(weights);
    return are_right;
}

static bool check_lane(Index count, Index size) {
    Index num_stored = (count + 1) / 2, *owners = allocate(num_stored, sizeof(Index));
    float *updates = allocate(count * size, sizeof(float)), *stored = allocate(num_stored * size, sizeof(float));
    double *squares = allocate(count, sizeof(double));
    FOR (k, count * size) updates[k] = (float)(k % 7 - 3);
    FOR (k, num_stored * size) stored[k] = (float)(k % 5 - 1);
    FOR (k, num_stored) owners[k] = 2 * k;
    fedsim_multiply_rows(squares, updates, updates, count, size);
    bool are_right = check_sums(&(LaneRows){updates, squares, stored, owners, count, num_stored, size});
    free(owners);
    free(updates);
    free(stored);
    free(squares);
    return are_right;
}

int main(void) {
    FOR (count, 35)
        FOR (size, 70)
            if (!check_lane(1 + count, 1 + size)) return 1;
    return 0;
}
