/* The weights' gradient of a convolution before max pooling. Only a window's winner has a gradient, and only if its
 * ReLU is active, so at most a quarter of the patches are visited. */
#include "convolution.h"

/* Sorting out a term costs about as much as adding so many vectors. */
enum { SORTING_COST = 3 };

/* Keep the terms of one filter that are not 0, and find their patches. No branch here could be mispredicted. */
static Index list_terms(const Plan *p, float *restrict terms, const float *restrict winners) {
    int32_t right = (int32_t)p->pixel_offsets[1], down = (int32_t)p->pixel_offsets[p->width];
    int32_t *restrict offsets = p->term_offsets;
    const int32_t *restrict starts = p->window_offsets;
    Index windows = count_pixels(&p->layer->y), count = 0;
    int32_t active = 0;
    FOR (i, windows) offsets[i] = starts[i] + ((int32_t)winners[i] & 1) * right + ((int32_t)winners[i] >> 1) * down;
    FOR (i, windows) active += terms[i] != 0;
    if ((windows - active) * p->layer->window.height * p->run < SORTING_COST * LANES * windows) return windows;
    FOR (i, windows) {
        uint32_t g;
        memcpy(&g, terms + i, sizeof g);
        memcpy(terms + count, &g, sizeof g);
        offsets[count] = offsets[i];
        count += g != 0;
    }
    return count;
}

/* Return 0, or NaN if a patch holds a value that is not finite. */
static float multiply_by_zero(const Plan *p, const float *x) {
    const Window *k = &p->layer->window;
    const Tensor *image = &p->layer->x;
    Index rows = least(p->x_rows, k->top + image->height), step = p->in % LANES ? LANES : p->in;
    float lanes[LANES], total = 0;
    FOR_VECTORS (i, step) {
        Vec found = zero();
        /* Two vectors at a time, from both ends. */
        for (Index a = k->top * p->x_row + i, b = rows * p->x_row - step + i; a <= b; a += step, b -= step)
            found = either(found, has_nan(mul(zero(), load(x + a)), mul(zero(), load(x + b))));
        store(lanes, choose(found, splat(NAN), zero()));
        FOR (lane, p->in % LANES ? LANES : least(LANES, p->channels - i)) total += lanes[lane];
    }
    return total;
}

void winners_add_weight_gradient(const Plan *p, Index first, Index count) {
    const Tensor y = p->layer->y;
    Index windows = count_pixels(&y), row = spread(windows);
    if (first == 0)
        FOR (r, y.height)
            FOR (c, y.width) p->window_offsets[r * y.width + c] = (int32_t)p->pixel_offsets[2 * (r * p->width + c)];
    FOR (n, count) {
        /* Whole vectors are faster to transpose. */
        transpose(windows, p->out, gradient_of(&y, first + n), y.pixel, p->terms, row, true);
        transpose(windows, p->out, p->layer->saved + (first + n) * y.example, y.pixel, p->winners, row, true);
        const float *x = p->x + n * p->x_image;
        /* A skipped patch must not hide an infinite input. */
        float skipped = multiply_by_zero(p, x);
        FOR (f, p->filters) {
            float *dw = p->dw + f * p->layer->window.height * p->run;
            Index terms = list_terms(p, p->terms + f * row, p->winners + f * row);
            if (terms) add_patches(p, p->terms + f * row, terms, x, dw);
            dw[0] += skipped;
        }
    }
}
