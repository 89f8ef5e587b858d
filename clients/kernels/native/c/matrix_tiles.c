/* A matrix product in tiles whose sums stay in registers. */
#include "matrix.h"
#include "sgd.h"
#include "wide.h"

typedef enum { STRIDED, GATHERED, DESCENDING } Form;
enum { MAX_ROWS = 9, MAX_VECTORS = 3 };

typedef struct {
    Index first_row, end_row, first_column, end_column;
} Block;

/* Fetch the tile that starts at `at`, one cache line for each pair of narrow vectors or each wide one. */
INLINE void prefetch_tile(Index rows, Index vectors, const float *base, Index at, Index row) {
    UNROLL (i, rows)
        UNROLL (line, LANES == WIDE ? vectors : 1) prefetch(base, at + i * row + line * WIDE);
}

INLINE void descend_tile(Index rows, Index vectors, const Product *p, Index at, Vec sum[MAX_ROWS][MAX_VECTORS]) {
    const Sgd sgd = *p->sgd;
    Index row = p->c_row, next = at + rows * row;
    prefetch_tile(rows, vectors, p->c, next, row);
    if (sgd.velocity) prefetch_tile(rows, vectors, sgd.velocity, next, row);
    if (sgd.target) {
        prefetch_tile(rows, vectors, sgd.target == p->c ? sgd.origin : sgd.target, next, row);
        UNROLL (i, rows)
            UNROLL (v, vectors) descend_to_target(LANES, &sgd, p->c, at + i * row + v * LANES, sum[i][v]);
    } else if (sgd.shift || sgd.start) {
        prefetch_tile(rows, vectors, sgd.shift ? sgd.shift : sgd.start, next, row);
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

INLINE void advance_streams(Stream *streams) {
    UNROLL (s, NUM_STREAMS) {
        Index count = least(streams[s].lines * LINE, streams[s].end - streams[s].next);
        for (Index i = 0; i < count; i += LINE) __builtin_prefetch(streams[s].next + i, 0, 2);
        streams[s].next += count;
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
            for (Index j = block.first_column; j < block.end_column; j += vectors * LANES) {
                if (form == STRIDED && p.streams) advance_streams(p.streams);
                multiply_tile(form, rows, vectors, &p, a, p.b + plane * p.b_plane + j, at + j);
            }
        }
    }
}

typedef void BlockProduct(const Product *, Block);

// clang-format off
#define NARROW_TILES(X) \
    X(1, 1) X(2, 1) X(3, 1) X(4, 1) X(5, 1) X(6, 1) X(7, 1) X(8, 1) X(9, 1) \
    X(1, 2) X(2, 2) X(3, 2) X(4, 2) X(5, 2) X(6, 2) \
    X(1, 3) X(2, 3) X(3, 3) X(4, 3)
/* There are 16 narrow registers, and 32 wide ones. More than nine rows would exhaust the registers for addresses. */
#ifdef FEDSIM_WIDE
enum { ROWS_OF_PAIRS = 8, ROWS_OF_TRIPLES = 6 };
#define TILES(X) NARROW_TILES(X) X(7, 2) X(8, 2) X(5, 3) X(6, 3)
#else
enum { ROWS_OF_PAIRS = 6, ROWS_OF_TRIPLES = 4 };
#define TILES NARROW_TILES
#endif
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

void TWIN(multiply_tiles)(const Product *p, Index first, Index end) {
    WIDEN_IF(fills_wide(end - first), multiply_tiles, p, first, end);
    if (end - first == LANES) {
        multiply_columns(MAX_ROWS, 1, p, first, end);
        return;
    }
    Index paired = (end - first) % (2 * LANES) ? end - 3 * LANES : end;
    if (first < paired) multiply_columns(ROWS_OF_PAIRS, 2, p, first, paired);
    if (paired < end) multiply_columns(ROWS_OF_TRIPLES, 3, p, paired, end);
}
