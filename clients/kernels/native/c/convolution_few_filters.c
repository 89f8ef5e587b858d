/* The forward pass of convolution_rows.c for the first layer of LeNet-5, whose six filters do not fill a vector.
 * Here a lane is an example instead of a filter. Each sum keeps its order, so the bits are the same. */
#include "convolution.h"
#include "winograd.h"

enum { SIDE = 5, POINTS = TILE + SIDE - 1, MAX_FILTERS = 6 };

/* WINOGRAD_ROWS implies one or three channels, and at least TILE columns. */
bool has_few_filters(const Plan *p) {
    const Layer *layer = p->layer;
    return layer->algorithm == WINOGRAD_ROWS && layer->has_pool && layer->window.width == SIDE &&
           p->filters <= MAX_FILTERS;
}

/* v [pixel][channel][example], u [channel][column][filter] -> m [pixel][example], for one point and one filter */
INLINE void slide(Index channels, Index pixels, const float *v, const float *u, Vec *m) {
    Vec sum[2 * TILE], taps[SIDE];
    UNROLL (j, pixels) sum[j] = zero();
    ROLLED (i, channels) {
        UNROLL (c, SIDE) taps[c] = splat(u[(i * SIDE + c) * LANES]);
        UNROLL (j, pixels + SIDE - 1) {
            Vec input = in_register(load(v + (j * channels + i) * LANES));
            UNROLL (c, SIDE)
                if (c <= j && j - c < pixels) sum[j - c] = mad(input, taps[c], sum[j - c]);
        }
    }
    UNROLL (j, pixels) m[j] = sum[j];
}

/* [filter][example] -> one pixel of each example */
INLINE void store_pixel(float *to, Index example_stride, const Vec *filters) {
    Vec in[LANES], out[LANES];
    UNROLL (f, LANES) in[f] = f < MAX_FILTERS ? filters[f] : zero();
    transpose_eight(in, out);
    UNROLL (n, LANES) store(to + n * example_stride, out[n]);
}

/* Compute `pixels` columns of a band of z, and pool them into y. */
INLINE void convolve_columns(Index channels, Index pixels, const Plan *p, Index first, Index top, Index left) {
    const Layer *layer = p->layer;
    Vec m[POINTS][2 * TILE], y[TILE / 2][TILE][MAX_FILTERS], winners[TILE / 2][TILE][MAX_FILTERS];
    ROLLED (f, MAX_FILTERS) {
        ROLLED (point, POINTS)
            slide(channels, pixels, p->lane_v + (point * p->v_plane + left * channels) * LANES,
                  p->u + point * p->u_plane + f, m[point]);
        ROLLED (c, pixels / 2) {
            Vec in[POINTS], z[2][TILE];
            UNROLL (j, 2) {
                UNROLL (point, POINTS) in[point] = m[point][2 * c + j];
                evaluate_transposed(POINTS, TILE, in, z[j]);
            }
            UNROLL (r, TILE / 2) {
                const Vec *a = z[0] + 2 * r, *b = z[1] + 2 * r;
                Vec best = add(find_largest(a[0], b[0], a[1], b[1]), splat(p->bias[f]));
                y[r][c][f] = layer->has_relu ? relu(best) : best;
                if (layer->saved) winners[r][c][f] = find_winner(a[0], b[0], a[1], b[1]);
            }
        }
    }
    FOR (r, least(TILE, p->height - top) / 2)
        ROLLED (c, pixels / 2) {
            Index at = first * layer->y.example + ((top / 2 + r) * layer->y.width + left / 2 + c) * LANES;
            store_pixel(layer->y.values + at, layer->y.example, y[r][c]);
            if (layer->saved) store_pixel(layer->saved + at, layer->y.example, winners[r][c]);
        }
}

INLINE void convolve_band(Index channels, const Plan p, Index first, Index top) {
    Vec in[POINTS], out[POINTS];
    FOR (i, p.x_row) {
        UNROLL (r, POINTS) in[r] = load(p.lane_x + ((top + r) * p.x_row + i) * LANES);
        transform_input(POINTS, in, out);
        UNROLL (r, POINTS) store(p.lane_v + (r * p.v_plane + i) * LANES, out[r]);
    }
    Index left = 0;
    for (; left + 2 * TILE <= p.width; left += 2 * TILE) convolve_columns(channels, 2 * TILE, &p, first, top, left);
    for (; left < p.width; left += TILE) convolve_columns(channels, TILE, &p, first, top, least(left, p.width - TILE));
}

Index few_filters_forward(const Plan *p, Index batch) {
    const Tensor *x = &p->layer->x;
    Index length = x->width * x->pixel, whole = batch / LANES * LANES;
    if (whole && has_border(p)) clear(p->lane_x, p->x_image * LANES);
    FOR_VECTORS (first, whole) {
        FOR (r, x->height)
            transpose(LANES, length, values_of(x, first) + r * length, x->example,
                      p->lane_x + locate_row(p, 0, r) * LANES, LANES, true);
        for (Index top = 0; top < p->height; top += TILE) {
            if (p->in == 1) convolve_band(1, *p, first, top);
            else convolve_band(3, *p, first, top);
        }
    }
    return whole;
}
