/* Layers that only move entries: between PyTorch's order and an image's, and among channels of zeros. */
#include "matrix.h"

INLINE void interleave(Index channels, Index pixels, const float *restrict flat, float *restrict image) {
    FOR (p, pixels)
        FOR (c, channels) image[p * channels + c] = flat[c * pixels + p];
}

/* [channel][pixel] -> [pixel][channel] */
static void to_image(const Tensor *shape, const float *flat, float *image) {
    Index pixels = count_pixels(shape);
    if (shape->pixel == 1) copy(image, flat, pixels);
    else if (shape->pixel == 3) interleave(3, pixels, flat, image);
    else transpose(shape->channels, pixels, flat, pixels, image, shape->pixel, shape->pixel % LANES == 0);
}

static void to_flat(const Tensor *shape, const float *image, float *flat) {
    transpose(count_pixels(shape), shape->channels, image, shape->pixel, flat, count_pixels(shape), false);
}

void reorder_forward(const Call *call, const Layer *layer) {
    const Tensor *x = &layer->x, *y = &layer->y;
    FOR (n, call->batch) {
        if (layer->kind == TO_IMAGE) to_image(y, values_of(x, n), values_of(y, n));
        else to_flat(x, values_of(x, n), values_of(y, n));
    }
}

void reorder_backward(const Call *call, const Layer *layer) {
    const Tensor *x = &layer->x, *y = &layer->y;
    FOR (n, call->batch) {
        if (layer->kind == TO_IMAGE) to_flat(y, gradient_of(y, n), gradient_of(x, n));
        else to_image(x, gradient_of(y, n), gradient_of(x, n));
    }
}

void pad_channels_forward(const Call *call, const Layer *layer) {
    const Tensor *x = &layer->x, *y = &layer->y;
    FOR (n, call->batch) {
        clear(values_of(y, n), count_floats(y));
        FOR (p, count_pixels(x))
            copy(values_of(y, n) + p * y->pixel + layer->first_channel, values_of(x, n) + p * x->pixel, x->channels);
    }
}

void pad_channels_backward(const Call *call, const Layer *layer) {
    const Tensor *x = &layer->x, *y = &layer->y;
    FOR (n, call->batch)
        FOR (p, count_pixels(x))
            copy(gradient_of(x, n) + p * x->pixel, gradient_of(y, n) + p * y->pixel + layer->first_channel,
                 x->channels);
}
