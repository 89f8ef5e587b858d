/* Vectors of eight floats for AVX2, NEON and any other processor. Each operation gives the same bits on all three.
 * Some sources are also compiled with vectors of 16 floats, as wide.h explains.
 * Only `mad` fuses a product with a sum, so the library must be built with -ffp-contract=off. */
#pragma once

#include <float.h>
#include <math.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if defined(__FAST_MATH__) || FLT_EVAL_METHOD == 1 || FLT_EVAL_METHOD == 2
#error "the library needs IEEE arithmetic without excess precision"
#endif

typedef int64_t Index;

#define NARROW ((Index)8)
#define WIDE ((Index)16)
#ifdef FEDSIM_WIDE
#define LANES WIDE
#else
#define LANES NARROW
#endif
/* The groups of eight lanes in a vector. */
#define EIGHTS (LANES / NARROW)

/* Whether wide vectors are in use. This is the library's only state, and it changes no result. */
extern bool uses_wide;

#define FOR(i, n) for (Index i = 0; i < (n); i++)
#define FOR_VECTORS(i, n) for (Index i = 0; i < (n); i += LANES)
#define ROLLED(i, n) _Pragma("GCC unroll 1") FOR (i, n)

/* An INLINE function is a template: its leading arguments are constants, over which UNROLL loops. */
#ifdef FEDSIM_SMALL_CODE
#define INLINE static inline
#define UNROLL(i, n) FOR (i, n)
#elif defined(__clang__)
#define INLINE static inline __attribute__((always_inline))
#define UNROLL(i, n) _Pragma("clang loop unroll(full)") FOR (i, n)
#else
#define INLINE static inline __attribute__((always_inline))
#define UNROLL(i, n) _Pragma("GCC unroll 12") FOR (i, n)
#endif

INLINE Index least(Index a, Index b) { return a < b ? a : b; }
INLINE Index most(Index a, Index b) { return a > b ? a : b; }
INLINE Index divide_up(Index a, Index b) { return (a + b - 1) / b; }
INLINE Index round_up(Index a, Index b) { return divide_up(a, b) * b; }

#if defined(FEDSIM_PORTABLE) || (defined(FEDSIM_WIDE) && defined(FEDSIM_EMULATES_WIDE))
#include "vector_portable.h"
#elif defined(FEDSIM_WIDE)
#include "vector_avx512.h"
#elif defined(__AVX2__) && defined(__FMA__)
#include "vector_avx2.h"
#elif defined(__aarch64__)
#include "vector_neon.h"
#else
#include "vector_portable.h"
#endif

INLINE void clear(float *to, Index count) { memset(to, 0, (size_t)count * sizeof(float)); }
INLINE void copy(float *to, const float *from, Index count) { memcpy(to, from, (size_t)count * sizeof(float)); }

/* A pass over a whole batch fetches so many floats ahead, because the processor stops at the end of each page. */
#define AHEAD 512

/* The address may lie beyond the array, where pointer arithmetic is undefined. */
INLINE void prefetch(const float *base, Index offset) {
    // NOLINTNEXTLINE(performance-no-int-to-ptr)
    __builtin_prefetch((const void *)((uintptr_t)base + (uintptr_t)offset * sizeof(float)));
}

INLINE Vec zero(void) { return splat(0); }
INLINE Vec times(float factor, Vec a) { return mul(splat(factor), a); }
INLINE Vec plus_times(Vec a, float factor, Vec b) { return mad(splat(factor), b, a); }
INLINE void add_to(float *to, Vec a) { store(to, add(load(to), a)); }

/* As in PyTorch, NaN passes a ReLU in both directions. */
INLINE Vec relu(Vec x) { return larger(zero(), x); }
INLINE Vec relu_gradient(Vec y, Vec dy) { return unless(at_most(y, zero()), dy); }

/* Load or store the first `count` lanes, and touch no memory beyond them. Other lanes are loaded as zeros. */
INLINE Vec load_some(const float *from, Index count) { return count >= LANES ? load(from) : load_few(from, count); }

INLINE void store_some(float *to, Vec a, Index count) {
    if (count >= LANES) {
        store(to, a);
        return;
    }
    float lanes[LANES];
    store(lanes, a);
    count &= LANES - 1;
    if (count & 8) copy(to, lanes, NARROW);
    if (count & 4) copy(to + (count & 8), lanes + (count & 8), 4);
    if (count & 2) copy(to + (count & 12), lanes + (count & 12), 2);
    if (count & 1) to[count - 1] = lanes[count - 1];
}

#ifndef FEDSIM_WIDE
INLINE Vec repeat_eight(const float *from, Index count) { return load_some(from, count); }
INLINE Vec load_eights(const float *const *rows, Index at, Index count) { return load_some(rows[0] + at, count); }
INLINE void store_eights(float *to, __attribute__((unused)) Index stride, Vec a) { store(to, a); }
#endif
