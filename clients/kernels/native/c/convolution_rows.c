/* The forward pass of a 3x3 or 5x5 convolution of gray or color images. Their channels do not fill a vector, so
 * Winograd's transforms only combine rows, and the filter slides along each transformed row. */
#include "convolution.h"
#include "winograd.h"

/* w [channel][row][column][out] -> u [point][vector of filters][channel][column][LANES] */
INLINE void transform_filters(Index k, const Plan p) {
    Index points = TILE + k - 1;
    Vec in[MAX_POINTS], out[MAX_POINTS];
    float *u = p.u;
    FOR_VECTORS (f, p.out)
        FOR (i, p.channels)
            FOR (c, k) {
                UNROLL (r, k) in[r] = load(p.w + ((i * k + r) * k + c) * p.out + f);
                evaluate(points, k, in, out);
                UNROLL (r, points) store(u + r * p.u_plane, times(get_scale(points, r), out[r]));
                u += LANES;
            }
}

/* Compute `pixels` neighbors of a row. Each input is loaded once, for up to k of them. */
INLINE void slide(Index k, Index channels, Index pixels, const float *v, const float *u, Vec *m) {
    Vec sum[2 * TILE], taps[5];
    UNROLL (j, pixels) sum[j] = zero();
    ROLLED (i, channels) {
        UNROLL (c, k) taps[c] = in_register(load(u + (i * k + c) * LANES));
        UNROLL (j, pixels + k - 1) {
            Vec input = splat(v[j * channels + i]);
            UNROLL (c, k)
                if (c <= j && j - c < pixels) sum[j - c] = mad(input, taps[c], sum[j - c]);
        }
    }
    UNROLL (j, pixels) m[j] = sum[j];
}

INLINE void convolve_columns(Index k, Index channels, Index pixels, const Plan *p, Index left) {
    Index points = TILE + k - 1;
    Vec m[MAX_POINTS][2 * TILE], in[MAX_POINTS], out[TILE];
    FOR_VECTORS (f, p->out) {
        ROLLED (r, points)
            slide(k, channels, pixels, p->v + r * p->v_plane + left * channels,
                  p->u + r * p->u_plane + f * channels * k, m[r]);
        ROLLED (j, pixels) {
            UNROLL (r, points) in[r] = m[r][j];
            evaluate_transposed(points, TILE, in, out);
            UNROLL (r, TILE) store(p->z + r * p->z_row + (left + j) * p->out + f, out[r]);
        }
    }
}

/* Compute the band of z whose patches start at x. It has at least TILE columns, and the last ones may be repeated. */
INLINE void convolve_band(Index k, Index channels, const Plan p, const float *x) {
    Index points = TILE + k - 1, left = 0;
    Vec in[MAX_POINTS], out[MAX_POINTS];
    FOR_VECTORS (i, p.x_row) {
        UNROLL (r, points) in[r] = load(x + r * p.x_row + i);
        transform_input(points, in, out);
        UNROLL (r, points) store(p.v + r * p.v_plane + i, out[r]);
    }
    for (; left + 2 * TILE <= p.width; left += 2 * TILE) convolve_columns(k, channels, 2 * TILE, &p, left);
    for (; left < p.width; left += TILE) convolve_columns(k, channels, TILE, &p, least(left, p.width - TILE));
}

void rows_prepare_forward(const Plan *p) {
    if (p->area == 9) transform_filters(3, *p);
    else transform_filters(5, *p);
}

void rows_forward(const Plan *p, Index first, Index count) {
    FOR (n, count)
        for (Index top = 0; top < p->height; top += TILE) {
            const float *x = p->x + n * p->x_image + top * p->x_row;
            if (p->area == 9 && p->in == 1) convolve_band(3, 1, *p, x);
            else if (p->area == 9) convolve_band(3, 3, *p, x);
            else if (p->in == 1) convolve_band(5, 1, *p, x);
            else convolve_band(5, 3, *p, x);
            finish_band(p, p->z, first + n, top);
        }
}
