/* A convolution of any size and stride as matrix products that read their patches in place. */
#include "convolution.h"

/* z [pixel][out] = patches [pixel][tap] w [tap][out], for each band of a large image, or a chunk of small ones. */
void direct_forward(const Plan *p, Index first, Index count) {
    Index all = count * p->height, step = p->images > 1 ? all : TILE;
    for (Index top = 0; top < all; top += step) {
        Index rows = least(step, all - top);
        multiply(&(Product){.rows = rows * p->width,
                            .columns = p->out,
                            .depth = p->taps,
                            .a = p->x,
                            .a_rows = p->pixel_offsets + top * p->width,
                            .a_steps = p->tap_offsets,
                            .b = p->w,
                            .b_row = p->out,
                            .c = p->z,
                            .c_row = p->out});
        FOR (n, count)
            for (Index r = 0; r < rows / count; r += TILE)
                finish_band(p, p->z + n * p->z_image + r * p->z_row, first + n, top + r);
    }
}

/* dw [tap][out] += patches^T dz */
void direct_add_weight_gradient(const Plan *p, const float *dz, Index count) {
    multiply(&(Product){.rows = p->taps,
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
