/* What the algorithms of a convolution share. z is the convolution itself, before the bias, pooling and ReLU.
 *
 * A batch is processed in chunks of images that fit the cache. Padding copies a chunk into a border of zeros.
 *
 * As a matrix product, z [pixel][filter] = patches [pixel][tap] w [tap][filter], where a patch is the part of x under
 * the filter. So dw = patches^T dz. The patches' gradients are dz w^T, and dx adds them up where the patches overlap.
 */
#pragma once

#include "matrix.h"

#define TILE ((Index)4)       /* The side of a Winograd tile of z, and the height of a band of z. */
#define STRIP ((Index)16)     /* So many filters are updated at a time. */
#define PATCHES ((Index)48)   /* The direct algorithm computes the gradients of so many patches at a time. */
#define FEW_TILES ((Index)18) /* So many Winograd tiles are processed at a time if the filters stay in the cache, */
#define CACHED_FILTERS ((Index)1024) /* as they do up to this product of channels and filters. */
#define MAX_TILES ((Index)48)        /* Otherwise, so many. */

typedef struct {
    const Layer *layer;
    Index channels, filters; /* As in the module. */
    Index in, out;           /* The same with padding: the strides of a pixel of x and z. */
    Index area, taps;        /* The size of a filter, for one channel and for all. */
    Index height, width;     /* The part of z that y depends on. */
    Index images, tiles;     /* The images, and the Winograd tiles, that are processed at a time. */
    Index x_rows, x_row, x_image, z_row, z_image;
    Index run; /* The floats of one row of a patch, in whole vectors. */

    float *x, *dx;          /* [images][x_rows][x_row] */
    float *bordered;        /* The memory for an x that is a copy. */
    float *z;               /* A band of z, or the gradient of a chunk's z in whole tiles. */
    float *w;               /* [channel][area][out] in the forward pass, [filter][area][in] in the backward pass */
    float *dw;              /* [channel][area][out], or [filter][row][run] from the winners */
    float *flat;            /* A strip of dw in PyTorch's order */
    float *bias;            /* [out], or its gradient */
    float *u, *du;          /* The transformed filters, and their gradient. */
    float *v, *m;           /* The transformed tiles of x and of z. */
    float *lane_x, *lane_v; /* x and v of LANES images, with the example as the last axis. */
    float *patches;         /* [PATCHES][area][in] */
    float *terms, *winners; /* [filter][window]: one image's dy, and the winner of each pooling window. */
    int32_t *term_offsets, *window_offsets; /* Where the patches of one filter's terms, and of the windows, start. */
    Index *tap_offsets,
        *pixel_offsets; /* Tap t of pixel p of a chunk's z reads x[pixel_offsets[p] + tap_offsets[t]]. */
    Index u_plane, v_plane, m_plane, size;
} Plan;

/* Some consecutive tiles of a chunk. */
typedef struct {
    Index count;
    struct {
        Index image, top, left;
    } at[MAX_TILES];
} Tiles;

INLINE bool has_border(const Plan *p) {
    const Tensor *x = &p->layer->x;
    return p->x_row != x->width * x->pixel || p->x_rows != x->height || p->x_image != x->example;
}

/* Where row r of a chunk's image n starts in x. */
INLINE Index locate_row(const Plan *p, Index n, Index r) {
    return n * p->x_image + (p->layer->window.top + r) * p->x_row + p->layer->window.left * p->in;
}

/* Apply the ReLU to one vector of z + bias, and store it at `at` in y. */
INLINE void finish_pixel(const Layer *layer, Index at, Vec z) {
    prefetch(layer->y.values, at + AHEAD);
    store(layer->y.values + at, layer->has_relu ? relu(z) : z);
}

/* The largest of a window's four values. As in PyTorch, NaN is passed on. */
INLINE Vec find_largest(Vec a, Vec b, Vec c, Vec d) {
    return choose(either(has_nan(a, b), has_nan(c, d)), splat(NAN), larger(larger(d, c), larger(b, a)));
}

/* Its number. The first wins a tie. */
INLINE Vec find_winner(Vec a, Vec b, Vec c, Vec d) {
    Vec upper = unless(at_most(b, a), splat(1)), lower = choose(above(d, c), splat(3), splat(2));
    return choose(above(larger(d, c), larger(b, a)), lower, upper);
}

INLINE void finish_window(const Layer *layer, Index at, Vec bias, Vec a, Vec b, Vec c, Vec d) {
    finish_pixel(layer, at, add(find_largest(a, b, c, d), bias));
    if (layer->saved) store(layer->saved + at, find_winner(a, b, c, d));
}

/* Turn the band of z that starts at row `top` into y. */
void finish_band(const Plan *plan, const float *band, Index n, Index top);

/* These take the chunk of `count` images that starts with example `first`. */
void direct_forward(const Plan *plan, Index first, Index count);
void direct_add_weight_gradient(const Plan *plan, const float *dz, Index count);
void direct_add_input_gradient(const Plan *plan, const float *dz, Index count);
void winners_add_weight_gradient(const Plan *plan, Index first, Index count);

/* dw += each of `count` terms times the patch of the image x that starts at its entry of `term_offsets`. */
void add_patches(const Plan *p, const float *terms, Index count, const float *x, float *dw);

void rows_prepare_forward(const Plan *plan);
void rows_forward(const Plan *plan, Index first, Index count);

bool has_few_filters(const Plan *p);
/* Compute y for as many examples as fill whole vectors, and return their number. */
Index few_filters_forward(const Plan *p, Index batch);

void winograd_prepare_forward(const Plan *plan);
void winograd_forward(const Plan *plan, Index first, Index count);
void winograd_prepare_backward(const Plan *plan);
void winograd_backward(const Plan *plan, const float *dz, Index count, bool is_first_chunk, bool needs_dw);

void winograd_transform_filters(const Plan *p, Index rows, Index width);
void winograd_restore_filters(const Plan *p);
void winograd_transform_images(const Plan *p, const Tiles *tiles);
void winograd_restore_images(const Plan *p, const Tiles *tiles);
void winograd_transform_outputs(const Plan *p, const Tiles *tiles, const float *dz);
void winograd_restore_outputs(const Plan *p, const Tiles *tiles, Index first);
