/* The forward pass of a 3x3 or 5x5 convolution of gray or color images. Their channels do not fill a vector, so
 * Winograd's transforms only combine rows, and the filter slides along each transformed row.
 *
 * A narrow vector holds eight filters at one point of the transform. A wide one holds them at two points, interleaved,
 * so that even a layer with few filters fills it. A plane of u or v then also holds two points. */
#include "convolution.h"
#include "wide.h"
#include "winograd.h"

#ifdef FEDSIM_WIDE
INLINE Vec splat_points(const float *v) { return splat_pair(v); }
INLINE Vec mix_points(const Vec *points, int part) { return interleave(points[0], points[1], part); }
INLINE Vec pick_point(const Vec *pixels, int point) { return deinterleave(pixels[0], pixels[1], point); }
#else
INLINE Vec splat_points(const float *v) { return splat(*v); }
INLINE Vec mix_points(const Vec *points, int part) { return points[part]; }
INLINE Vec pick_point(const Vec *pixels, int point) { return pixels[point]; }
#endif

/* w [channel][row][column][out] -> u [plane][eight filters][channel][column][LANES] */
INLINE void transform_filters(Index k, const Plan p) {
    Index points = TILE + k - 1;
    Vec in[MAX_POINTS], out[MAX_POINTS];
    float *u = p.u;
    for (Index f = 0; f < p.out; f += NARROW)
        FOR (i, p.channels)
            FOR (c, k) {
                UNROLL (r, k) in[r] = repeat_eight(p.w + ((i * k + r) * k + c) * p.out + f, NARROW);
                evaluate(points, k, in, out);
                UNROLL (r, points) out[r] = times(get_scale(points, r), out[r]);
                UNROLL (plane, points / EIGHTS)
                    store(u + plane * EIGHTS * p.u_plane, mix_points(out + plane * EIGHTS, 0));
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
            Vec input = splat_points(v + (j * channels + i) * EIGHTS);
            UNROLL (c, k)
                if (c <= j && j - c < pixels) sum[j - c] = mad(input, taps[c], sum[j - c]);
        }
    }
    UNROLL (j, pixels) m[j] = sum[j];
}

INLINE void convolve_columns(Index k, Index channels, Index pixels, const Plan *p, Index left) {
    Index points = TILE + k - 1;
    Vec m[MAX_POINTS / EIGHTS][2 * TILE], in[MAX_POINTS], out[TILE];
    for (Index f = 0; f < p->out; f += NARROW) {
        ROLLED (plane, points / EIGHTS)
            slide(k, channels, pixels, p->v + (plane * p->v_plane + left * channels) * EIGHTS,
                  p->u + (plane * p->u_plane + f * channels * k) * EIGHTS, m[plane]);
        ROLLED (part, pixels / EIGHTS) {
            Index j = part * EIGHTS;
            UNROLL (r, points) in[r] = pick_point(m[r / EIGHTS] + j, (int)(r % EIGHTS));
            evaluate_transposed(points, TILE, in, out);
            UNROLL (r, TILE) store_eights(p->z + r * p->z_row + (left + j) * p->out + f, p->out, out[r]);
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
        UNROLL (r, points) {
            Index part = r % EIGHTS, first = r - part;
            store(p.v + first * p.v_plane + i * EIGHTS + part * LANES, mix_points(out + first, (int)part));
        }
    }
    for (; left + 2 * TILE <= p.width; left += 2 * TILE) convolve_columns(k, channels, 2 * TILE, &p, left);
    for (; left < p.width; left += TILE) convolve_columns(k, channels, TILE, &p, least(left, p.width - TILE));
}

void TWIN(rows_prepare_forward)(const Plan *p) {
    WIDEN_IF(true, rows_prepare_forward, p);
    if (p->area == 9) transform_filters(3, *p);
    else transform_filters(5, *p);
}

/* The last wide vector of a row may end in the next row, or in the spare floats after x. Nothing reads those lanes. */
void TWIN(rows_forward)(const Plan *p, Index first, Index count) {
    WIDEN_IF(true, rows_forward, p, first, count);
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
