/* Cut a matrix product into parts that fit the cache, and transpose matrices. */
#include "matrix.h"

enum {
    PANEL = 4096,         /* So many floats of b stay in the first-level cache, */
    PANEL_COLUMNS = 64,   /* in at most so many columns. */
    MIN_PANEL_DEPTH = 48, /* Panels cost more than they save below this depth, */
    MIN_PANEL_ROWS = 18,  /* or if fewer rows read them. */
};

/* Wide vectors take all columns that fill them. */
static void multiply_cached(const Product *p) {
    Index split = uses_wide ? p->columns / WIDE * WIDE : 0;
    if (split) multiply_tiles(p, 0, split);
    if (split < p->columns) multiply_tiles(p, split, p->columns);
}

/* Take one plane's b in panels that stay in the first-level cache. Splitting a sum in this way changes no bit. */
static void multiply_panels(const Product *p, Index plane) {
    _Alignas(64) float panel[PANEL];
    Index across = divide_up(p->columns, PANEL_COLUMNS);
    Index width = round_up(divide_up(p->columns, across), across > 1 ? 2 * LANES : LANES);
    Index depth = divide_up(p->depth, divide_up(p->depth, PANEL / width));
    Product part = *p;
    part.planes = 0;
    for (Index k = 0; k < p->depth; k += depth)
        for (Index j = 0; j < p->columns; j += width) {
            part.depth = least(depth, p->depth - k);
            part.columns = least(width, p->columns - j);
            part.a = p->a + plane * p->a_plane + k * p->a_step;
            part.a_steps = p->a_steps ? p->a_steps + k : NULL;
            part.b = p->b + plane * p->b_plane + k * p->b_row + j;
            part.c = p->c + plane * p->c_plane + j;
            part.adds = p->adds || k > 0;
            /* Rows that lie far apart may share a set of the cache. */
            if (p->b_row > width) {
                const float *b = part.b;
                Index row = p->b_row, columns = part.columns;
                FOR (i, part.depth)
                    FOR_VECTORS (v, columns) {
                        prefetch(b, i * row + v + width);
                        store(panel + i * width + v, load(b + i * row + v));
                    }
                part.b = panel;
                part.b_row = width;
            }
            multiply_cached(&part);
        }
}

void multiply(const Product *p) {
    if (p->sgd || p->depth * p->columns <= PANEL || p->depth < MIN_PANEL_DEPTH || p->rows < MIN_PANEL_ROWS)
        multiply_cached(p);
    else
        FOR (plane, most(p->planes, 1)) multiply_panels(p, plane);
}

INLINE void transpose_tile(Index rows, Index columns, Index lanes, const float *from, Index from_row, float *to,
                           Index to_row) {
    Vec in[LANES], out[LANES];
    UNROLL (i, LANES) in[i] = i < rows ? load_some(from + i * from_row, columns) : zero();
    transpose_eight(in, out);
    UNROLL (j, LANES)
        if (j < columns) store_some(to + j * to_row, out[j], lanes);
}

void transpose(Index rows, Index columns, const float *from, Index from_row, float *to, Index to_row, bool pads) {
    /* In a loop of their own, the whole tiles keep their addresses in registers. */
    Index whole_rows = rows / LANES * LANES, whole_columns = columns / LANES * LANES;
    FOR_VECTORS (i, whole_rows)
        FOR_VECTORS (j, whole_columns)
            transpose_tile(LANES, LANES, LANES, from + i * from_row + j, from_row, to + j * to_row + i, to_row);
    for (Index i = whole_columns < columns ? 0 : whole_rows; i < rows; i += LANES)
        for (Index j = i < whole_rows ? whole_columns : 0; j < columns; j += LANES)
            transpose_tile(rows - i, columns - j, pads ? LANES : rows - i, from + i * from_row + j, from_row,
                           to + j * to_row + i, to_row);
}
