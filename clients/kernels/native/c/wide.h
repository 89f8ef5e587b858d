/* Wide vectors: 16 floats, with AVX-512.
 *
 * On x86-64, build.py compiles each source that includes this file twice: as usual, and with FEDSIM_WIDE, where LANES
 * is 16. Such a source names all its public functions with TWIN, and starts them with WIDEN_IF. Callers see no change.
 *
 * Both twins must give the same bits. They do if lanes never meet, or only within groups of NARROW. Memory is laid out
 * for narrow vectors, so the condition must rule out a wide vector that ends beyond its row. */
#pragma once

#include "vector.h"

INLINE bool fills_wide(Index floats) { return floats % WIDE == 0; }

#ifdef FEDSIM_WIDE
#define TWIN(name) name##_wide
#else
#define TWIN(name) name
#endif

/* If the condition holds, let the wide twin of this function do its work, and return. */
#if defined(FEDSIM_HAS_WIDE) && !defined(FEDSIM_WIDE)
#define WIDEN_IF(condition, name, ...)   \
    extern __typeof__(name) name##_wide; \
    if (uses_wide && (condition)) return name##_wide(__VA_ARGS__)
#else
#define WIDEN_IF(condition, name, ...) (void)(condition)
#endif
