/* Apply Winograd's transforms to filters and tiles. Each lane is a channel or a filter. */
#include "convolution.h"
#include "wide.h"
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

void TWIN(winograd_transform_filters)(const Plan *p, Index rows, Index width) {
    WIDEN_IF(fills_wide(width), winograd_transform_filters, p, rows, width);
    WITH_POINTS(transform_filters, p, rows, width);
}

void TWIN(winograd_restore_filters)(const Plan *p) {
    WIDEN_IF(fills_wide(p->out), winograd_restore_filters, p);
    WITH_POINTS(restore_filters, p, p->dw);
}

void TWIN(winograd_transform_images)(const Plan *p, const Tiles *tiles) {
    WIDEN_IF(fills_wide(p->in), winograd_transform_images, p, tiles);
    WITH_POINTS(transform_images, p, tiles);
}

void TWIN(winograd_restore_images)(const Plan *p, const Tiles *tiles) {
    WIDEN_IF(fills_wide(p->in), winograd_restore_images, p, tiles);
    WITH_POINTS(restore_images, p, tiles);
}

void TWIN(winograd_transform_outputs)(const Plan *p, const Tiles *tiles, const float *dz) {
    WIDEN_IF(fills_wide(p->out), winograd_transform_outputs, p, tiles, dz);
    WITH_POINTS(transform_outputs, p, tiles, dz);
}

void TWIN(winograd_restore_outputs)(const Plan *p, const Tiles *tiles, Index first) {
    WIDEN_IF(fills_wide(p->out), winograd_restore_outputs, p, tiles, first);
    WITH_POINTS(restore_outputs, p, p, tiles, first);
}
