/* A convolution of any size and stride as matrix products that read their patches in place. */
#include "convolution.h"

/* So many floats of a product's right factor stay in the first-level cache. Splitting a sum there changes no bit. */
enum { CACHED = 4096 };

static void multiply_in_parts(Product p) {
    Index depth = p.depth, part = divide_up(depth, divide_up(depth, most(32, CACHED / p.columns)));
    for (Index done = 0; done < depth; done += part) {
        Product next = p;
        next.depth = least(part, depth - done);
        next.a_steps += done;
        next.b += done * p.b_row;
        next.adds = p.adds || done;
        multiply(&next);
    }
}

/* z [pixel][out] = patches [pixel][tap] w [tap][out] */
void direct_forward(const Plan *p, Index first, Index count) {
    FOR (n, count)
        for (Index top = 0; top < p->height; top += TILE) {
            multiply_in_parts((Product){.rows = least(TILE, p->height - top) * p->width,
                                        .columns = p->out,
                                        .depth = p->taps,
                                        .a = p->x,
                                        .a_rows = p->pixel_offsets + (n * p->height + top) * p->width,
                                        .a_steps = p->tap_offsets,
                                        .b = p->w,
                                        .b_row = p->out,
                                        .c = p->z,
                                        .c_row = p->out});
            finish_band(p, first + n, top);
        }
}

/* dw [tap][out] += patches^T dz */
void direct_add_weight_gradient(const Plan *p, const float *dz, Index count) {
    multiply_in_parts((Product){.rows = p->taps,
                                .columns = p->out,
                                .depth = count * p->height * p->width,
                                .a = p->x,
                                .a_rows = p->tap_offsets,
                                .a_steps = p->pixel_offsets,
                                .b = dz,
                                .b_row = p->out,
                                .c = p->dw,
                                .c_row = p->out,
                                .adds = true});
}

/* The patches' gradients are dz w, and each is added where its patch was read. */
void direct_add_input_gradient(const Plan *p, const float *dz, Index count) {
    Index pixels = count * p->height * p->width, run = p->run;
    for (Index first = 0; first < pixels; first += PATCHES)
        FOR (r, p->layer->window.height) {
            Index rows = least(PATCHES, pixels - first);
            multiply(&(Product){.rows = rows,
                                .columns = run,
                                .depth = p->filters,
                                .a = dz + first * p->out,
                                .a_row = p->out,
                                .a_step = 1,
                                .b = p->w + r * run,
                                .b_row = p->area * p->in,
                                .c = p->patches,
                                .c_row = run});
            FOR (i, rows) {
                float *dx = p->dx + p->pixel_offsets[first + i] + r * p->x_row;
                const float *patch = p->patches + i * run;
                FOR_VECTORS (j, run) add_to(dx + j, load(patch + j));
            }
        }
}
