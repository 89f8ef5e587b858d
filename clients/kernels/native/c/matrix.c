#include "matrix.h"

#include "sgd.h"

typedef enum { STRIDED, GATHERED, DESCENDING } Form;
enum { MAX_ROWS = 8, MAX_VECTORS = 3, PANEL = 4096 };

typedef struct {
    Index first_row, end_row, first_column, end_column;
} Block;

INLINE void descend_tile(Index rows, Index vectors, const Product *p, Index at, Vec sum[MAX_ROWS][MAX_VECTORS]) {
    const Sgd sgd = *p->sgd;
    Index row = p->c_row, next = at + rows * row;
    UNROLL (i, rows) prefetch(p->c, next + i * row);
    if (sgd.velocity)
        UNROLL (i, rows) prefetch(sgd.velocity, next + i * row);
    if (sgd.shift || sgd.start) {
        UNROLL (i, rows) prefetch(sgd.shift ? sgd.shift : sgd.start, next + i * row);
        UNROLL (i, rows)
            UNROLL (v, vectors) descend(true, true, LANES, &sgd, p->c, at + i * row + v * LANES, sum[i][v]);
    } else if (sgd.velocity) {
        UNROLL (i, rows)
            UNROLL (v, vectors) descend(false, true, LANES, &sgd, p->c, at + i * row + v * LANES, sum[i][v]);
    } else {
        UNROLL (i, rows)
            UNROLL (v, vectors) descend(false, false, LANES, &sgd, p->c, at + i * row + v * LANES, sum[i][v]);
    }
}

/* The sums of `rows` rows and `vectors` vectors of columns stay in registers. */
INLINE void multiply_tile(Form form, Index rows, Index vectors, const Product *p, const float *const *a, const float *b,
                          Index at) {
    Vec sum[MAX_ROWS][MAX_VECTORS];
    float *c = p->c + at;
    if (form != DESCENDING && p->adds) {
        UNROLL (i, rows)
            UNROLL (v, vectors) sum[i][v] = load(c + i * p->c_row + v * LANES);
    } else {
        UNROLL (i, rows)
            UNROLL (v, vectors) sum[i][v] = zero();
    }
    Index k = 0;
    do {
        Index step = form == GATHERED ? p->a_steps[k] : k * p->a_step;
        Vec right[MAX_VECTORS];
        UNROLL (v, vectors) right[v] = in_register(load(b + k * p->b_row + v * LANES));
        UNROLL (i, rows)
            UNROLL (v, vectors) sum[i][v] = mad(splat(a[i][step]), right[v], sum[i][v]);
    } while (++k < p->depth);
    if (form == DESCENDING) {
        descend_tile(rows, vectors, p, at, sum);
    } else {
        UNROLL (i, rows)
            UNROLL (v, vectors) store(c + i * p->c_row + v * LANES, sum[i][v]);
    }
}

INLINE void multiply_block(Form form, Index rows, Index vectors, const Product *product, Block block) {
    /* No store can change a copy, so its fields need not be read again. */
    const Product p = *product;
    FOR (plane, form == STRIDED ? most(p.planes, 1) : 1) {
        for (Index row = block.first_row; row < block.end_row; row += rows) {
            const float *a[MAX_ROWS];
            UNROLL (i, rows)
                a[i] = p.a + plane * p.a_plane + (form == GATHERED ? p.a_rows[row + i] : (row + i) * p.a_row);
            Index at = plane * p.c_plane + row * p.c_row;
            for (Index j = block.first_column; j < block.end_column; j += vectors * LANES)
                multiply_tile(form, rows, vectors, &p, a, p.b + plane * p.b_plane + j, at + j);
        }
    }
}

typedef void BlockProduct(const Product *, Block);

// clang-format off
#define TILES(X) \
    X(1, 1) X(2, 1) X(3, 1) X(4, 1) X(5, 1) X(6, 1) X(7, 1) X(8, 1) \
    X(1, 2) X(2, 2) X(3, 2) X(4, 2) X(5, 2) X(6, 2) \
    X(1, 3) X(2, 3) X(3, 3) X(4, 3)
#define DEFINE(R, V) \
    static void strided_##R##x##V(const Product *p, Block block) { multiply_block(STRIDED, R, V, p, block); } \
    static void gathered_##R##x##V(const Product *p, Block block) { multiply_block(GATHERED, R, V, p, block); } \
    static void descending_##R##x##V(const Product *p, Block block) { multiply_block(DESCENDING, R, V, p, block); }
#define LIST(R, V) [V][R] = {strided_##R##x##V, gathered_##R##x##V, descending_##R##x##V},
TILES(DEFINE)
static BlockProduct *const BLOCK_PRODUCTS[MAX_VECTORS + 1][MAX_ROWS + 1][3] = {TILES(LIST)};
// clang-format on

/* Divide the rows evenly, because a tile with few sums waits for each multiply-add. */
INLINE void multiply_columns(Index tallest, Index vectors, const Product *p, Index first, Index end) {
    Form form = p->sgd ? DESCENDING : p->a_rows ? GATHERED : STRIDED;
    Index strips = divide_up(p->rows, tallest), height = p->rows / strips;
    Index split = p->rows % strips * (height + 1);
    if (split) BLOCK_PRODUCTS[vectors][height + 1][form](p, (Block){0, split, first, end});
    BLOCK_PRODUCTS[vectors][height][form](p, (Block){split, p->rows, first, end});
}

static void multiply_cached(const Product *p) {
    if (p->columns == LANES) {
        multiply_columns(8, 1, p, 0, LANES);
        return;
    }
    Index paired = p->columns % (2 * LANES) ? p->columns - 3 * LANES : p->columns;
    if (paired) multiply_columns(6, 2, p, 0, paired);
    if (paired < p->columns) multiply_columns(4, 3, p, paired, p->columns);
}

/* Take one plane's b in panels that stay in the first-level cache. Splitting a sum in this way changes no bit. */
static void multiply_panels(const Product *p, Index plane) {
    _Alignas(64) float panel[PANEL];
    Index width = round_up(divide_up(p->columns, divide_up(p->columns, 64)), p->columns > 64 ? 2 * LANES : LANES);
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
    if (p->sgd || p->depth * p->columns <= PANEL || p->depth < 48 || p->rows < 18) multiply_cached(p);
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
    FOR_VECTORS (i, rows)
        FOR_VECTORS (j, columns) {
            const float *source = from + i * from_row + j;
            float *target = to + j * to_row + i;
            if (i + LANES <= rows && j + LANES <= columns)
                transpose_tile(LANES, LANES, LANES, source, from_row, target, to_row);
            else transpose_tile(rows - i, columns - j, pads ? LANES : rows - i, source, from_row, target, to_row);
        }
}
