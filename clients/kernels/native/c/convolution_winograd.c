/* 3x3 and 5x5 convolutions with Winograd's algorithm: a 4x4 tile of z takes 36 or 64 products instead of 144 or 400.
 * For each point of a tile, m [tile][out] = v [tile][channel] u [channel][out]. */
#include "convolution.h"
#include "winograd.h"

/* Apply STEP, which maps the M vectors `in` to the N vectors `out`, to the columns and then to the rows of a tile.
 * READ is the input at (r, c), and WRITE stores `out[c]` as the output at (r, c). */
#define TRANSFORM(M, N, STEP, READ, WRITE)                                 \
    do {                                                                   \
        Vec half[MAX_POINTS][MAX_POINTS], in[MAX_POINTS], out[MAX_POINTS]; \
        ROLLED (c, M) {                                                    \
            UNROLL (r, M) in[r] = READ;                                    \
            STEP;                                                          \
            UNROLL (r, N) half[r][c] = out[r];                             \
        }                                                                  \
        ROLLED (r, N) {                                                    \
            UNROLL (c, M) in[c] = half[r][c];                              \
            STEP;                                                          \
            UNROLL (c, N) WRITE;                                           \
        }                                                                  \
    } while (0)

/* Call a template with the number of points, and a copy of the plan, which no store can change. */
#define WITH_POINTS(function, plan, ...) \
    ((plan)->area == 9 ? function(6, *(plan), __VA_ARGS__) : function(8, *(plan), __VA_ARGS__))

/* Some consecutive tiles of a group. */
typedef struct {
    Index count;
    struct {
        Index image, top, left;
    } at[48];
} Tiles;

static bool next_tiles(const Plan *p, Index images, Index *done, Tiles *tiles) {
    Index across = divide_up(p->width, TILE), each = across * divide_up(p->height, TILE);
    tiles->count = least(p->tiles, images * each - *done);
    FOR (t, tiles->count) {
        Index number = (*done)++;
        tiles->at[t].image = number / each;
        tiles->at[t].top = number % each / across * TILE;
        tiles->at[t].left = number % each % across * TILE;
    }
    return tiles->count > 0;
}

INLINE Index locate_in_x(const Plan *p, const Tiles *tiles, Index t) {
    return tiles->at[t].image * p->x_image + tiles->at[t].top * p->x_row + tiles->at[t].left * p->in;
}

/* w [rows][area][width] -> u [point][rows][width] */
INLINE void transform_filters(Index points, const Plan p, Index rows, Index width) {
    Index k = points - TILE + 1;
    FOR (i, rows)
        FOR_VECTORS (j, width) {
            const float *w = p.w + i * k * k * width + j;
            float *u = p.u + i * width + j;
            TRANSFORM(k, points, evaluate(points, k, in, out), load(w + (r * k + c) * width),
                      store(u + (r * points + c) * p.u_plane,
                            times(get_scale(points, r), times(get_scale(points, c), out[c]))));
        }
}

/* du -> dw */
INLINE void restore_filters(Index points, const Plan p, float *gradient) {
    Index k = points - TILE + 1;
    FOR (i, p.channels)
        FOR_VECTORS (f, p.out) {
            const float *du = p.du + i * p.out + f;
            float *dw = gradient + i * k * k * p.out + f;
            TRANSFORM(points, k, evaluate_transposed(points, k, in, out),
                      times(get_scale(points, r), times(get_scale(points, c), load(du + (r * points + c) * p.u_plane))),
                      store(dw + (r * k + c) * p.out, out[c]));
        }
}

/* x -> v */
INLINE void transform_images(Index points, const Plan p, const Tiles *tiles) {
    FOR (t, tiles->count)
        FOR_VECTORS (i, p.in) {
            const float *x = p.x + locate_in_x(&p, tiles, t) + i;
            float *v = p.v + t * p.in + i;
            TRANSFORM(points, points, transform_input(points, in, out), load(x + r * p.x_row + c * p.in),
                      store(v + (r * points + c) * p.v_plane, out[c]));
        }
}

/* The gradient of v -> dx */
INLINE void restore_images(Index points, const Plan p, const Tiles *tiles) {
    FOR (t, tiles->count)
        FOR_VECTORS (i, p.in) {
            const float *v = p.v + t * p.in + i;
            float *dx = p.dx + locate_in_x(&p, tiles, t) + i;
            TRANSFORM(points, points, transform_input_transposed(points, in, out),
                      load(v + (r * points + c) * p.v_plane), add_to(dx + r * p.x_row + c * p.in, out[c]));
        }
}

/* dz -> the gradient of m */
INLINE void transform_outputs(Index points, const Plan p, const Tiles *tiles, const float *gradient) {
    FOR (t, tiles->count)
        FOR_VECTORS (f, p.out) {
            const float *dz =
                gradient + tiles->at[t].image * p.z_image + tiles->at[t].top * p.z_row + tiles->at[t].left * p.out + f;
            float *m = p.m + t * p.out + f;
            TRANSFORM(TILE, points, evaluate(points, TILE, in, out), load(dz + r * p.z_row + c * p.out),
                      store(m + (r * points + c) * p.m_plane, out[c]));
        }
}

/* m -> z, whose band becomes y after its last tile */
INLINE void restore_outputs(Index points, const Plan p, const Plan *plan, const Tiles *tiles, Index first) {
    FOR (t, tiles->count) {
        FOR_VECTORS (f, p.out) {
            const float *m = p.m + t * p.out + f;
            float *z = p.z + tiles->at[t].left * p.out + f;
            TRANSFORM(points, TILE, evaluate_transposed(points, TILE, in, out), load(m + (r * points + c) * p.m_plane),
                      store(z + r * p.z_row + c * p.out, out[c]));
        }
        if (tiles->at[t].left + TILE >= p.width) finish_band(plan, p.z, first + tiles->at[t].image, tiles->at[t].top);
    }
}

static Index count_planes(const Plan *p) { return p->area == 9 ? 36 : 64; }

void winograd_prepare_forward(const Plan *p) { WITH_POINTS(transform_filters, p, p->channels, p->out); }

void winograd_forward(const Plan *p, Index first, Index count) {
    Tiles tiles;
    for (Index done = 0; next_tiles(p, count, &done, &tiles);) {
        WITH_POINTS(transform_images, p, &tiles);
        multiply(&(Product){.rows = tiles.count,
                            .columns = p->out,
                            .depth = p->channels,
                            .planes = count_planes(p),
                            .a = p->v,
                            .a_row = p->in,
                            .a_step = 1,
                            .a_plane = p->v_plane,
                            .b = p->u,
                            .b_row = p->out,
                            .b_plane = p->u_plane,
                            .c = p->m,
                            .c_row = p->out,
                            .c_plane = p->m_plane});
        WITH_POINTS(restore_outputs, p, p, &tiles, first);
    }
}

void winograd_prepare_backward(const Plan *p) { WITH_POINTS(transform_filters, p, p->filters, p->in); }

void winograd_backward(const Plan *p, const float *dz, Index first, Index count, bool needs_dw) {
    Tiles tiles;
    for (Index done = 0; next_tiles(p, count, &done, &tiles);) {
        WITH_POINTS(transform_outputs, p, &tiles, dz);
        if (needs_dw) {
            WITH_POINTS(transform_images, p, &tiles);
            multiply(&(Product){.rows = p->channels,
                                .columns = p->out,
                                .depth = tiles.count,
                                .planes = count_planes(p),
                                .a = p->v,
                                .a_row = 1,
                                .a_step = p->in,
                                .a_plane = p->v_plane,
                                .b = p->m,
                                .b_row = p->out,
                                .b_plane = p->m_plane,
                                .c = p->du,
                                .c_row = p->out,
                                .c_plane = p->u_plane,
                                .adds = first > 0 || done > tiles.count});
        }
        if (!p->layer->x.gradient) continue;
        multiply(&(Product){.rows = tiles.count,
                            .columns = p->in,
                            .depth = p->filters,
                            .planes = count_planes(p),
                            .a = p->m,
                            .a_row = p->out,
                            .a_step = 1,
                            .a_plane = p->m_plane,
                            .b = p->u,
                            .b_row = p->in,
                            .b_plane = p->u_plane,
                            .c = p->v,
                            .c_row = p->in,
                            .c_plane = p->v_plane});
        WITH_POINTS(restore_images, p, &tiles);
    }
}

void winograd_finish_weight_gradient(const Plan *p) { WITH_POINTS(restore_filters, p, p->dw); }
