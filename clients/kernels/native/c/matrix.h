/* The matrix product and the transposition that all layers share. */
#pragma once

#include "network.h"

enum { LINE = 16 }; /* The floats in a cache line. */

/* Memory that a later product needs. Each tile fetches `lines` cache lines of it, which hides the wait. */
typedef struct {
    const float *next, *end;
    Index lines;
} Stream;

enum { NUM_STREAMS = 3 };

/* c[i][j] = the sum over k, in order, of a[i][k] b[k][j]. `columns` is a multiple of NARROW, and `depth` is positive.
 */
typedef struct {
    Index rows, columns, depth;
    const float *a;
    Index a_row, a_step;           /* a[i][k] is at i * a_row + k * a_step, */
    const Index *a_rows, *a_steps; /* or, if these are given, at a_rows[i] + a_steps[k]. */
    const float *b;
    Index b_row;
    float *c;
    Index c_row;
    bool adds;                               /* The sums start from c. */
    const Sgd *sgd;                          /* If given, c holds weights, and the sums are their gradient. */
    Index planes, a_plane, b_plane, c_plane; /* If given, so many products at these distances. */
    Stream *streams;                         /* NUM_STREAMS, or null */
} Product;

void multiply(const Product *product);

/* The columns from `first` to `end` of a product whose b fits the cache. */
void multiply_tiles(const Product *p, Index first, Index end);

/* to[j][i] = from[i][j]. With `pads`, the rows of `to` are filled with zeros to whole vectors. */
void transpose(Index rows, Index columns, const float *from, Index from_row, float *to, Index to_row, bool pads);

/* A stride of an odd number of cache lines, so that the rows fall into different sets of the cache. */
INLINE Index spread(Index floats) { return round_up(floats, LINE) | LINE; }
