/* Choose between narrow and wide vectors when the library loads. */
#include "matrix.h"

bool uses_wide;

/* The compiler's test includes that the operating system saves the wide registers. */
static bool has_wide(void) {
#if !defined(FEDSIM_HAS_WIDE)
    return false;
#elif defined(FEDSIM_EMULATES_WIDE)
    return true;
#else
    return __builtin_cpu_supports("avx512f");
#endif
}

/* These sizes need wide tiles of two heights and two widths, and a narrow one. */
enum { ROWS = 11, COLUMNS = 88, DEPTH = 13, SIZE = ROWS * COLUMNS, NUMBERS = DEPTH * COLUMNS, RESULTS = 2 * SIZE };

/* Add a product to the first half of `c`, and take an SGD step on it, with the velocity in the second half. */
static void multiply_samples(float *c) {
    float numbers[NUMBERS];
    FOR (i, NUMBERS) numbers[i] = (float)(i * i % 1009) / 1009 - 0.5F;
    FOR (i, RESULTS) c[i] = numbers[i % SIZE];
    Product p = {.rows = ROWS,
                 .columns = COLUMNS,
                 .depth = DEPTH,
                 .a = numbers,
                 .a_row = DEPTH,
                 .a_step = 1,
                 .b = numbers,
                 .b_row = COLUMNS,
                 .c = c,
                 .c_row = COLUMNS,
                 .adds = true};
    multiply(&p);
    p.sgd = &(Sgd){.velocity = c + SIZE, .start = numbers, .rate = 0.3F, .momentum = 0.9F, .decay = 0.1F, .pull = 0.2F};
    multiply(&p);
}

static bool has_same_bits(void) {
    float c[2][RESULTS];
    FOR (width, 2) {
        uses_wide = width;
        multiply_samples(c[width]);
    }
    FOR (i, RESULTS)
        if (c[0][i] != c[1][i]) return false;
    return true;
}

/* Use wide vectors if they are wanted, present and correct. Return whether they turned out faulty. */
EXPORT int fedsim_choose_vectors(int wants_wide) { // NOLINT(misc-use-internal-linkage)
    bool tries = wants_wide && has_wide();
    uses_wide = tries && has_same_bits();
    return tries && !uses_wide;
}

// NOLINTNEXTLINE(misc-use-internal-linkage)
EXPORT const char *fedsim_name_vectors(void) { return uses_wide ? "AVX-512" : VECTOR_NAME; }
