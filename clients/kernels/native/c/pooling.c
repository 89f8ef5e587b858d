/* Max and average pooling over windows of any size, stride and padding.
 *
 *     x [batch][height][width][channel] -> y [batch][rows][columns][channel]
 *
 * A maximum depends only on its winner, which gets all of dy. `saved` has the winner's number within its window, in the
 * shape of y. An average gives each pixel dy / divisor. Where windows overlap, these shares add up. */
#include "network.h"

/* The part of a window that lies in the image: its first pixel's offset, its size, and what an average divides by. */
typedef struct {
    Index start, rows, columns, divisor;
} Region;

INLINE Region locate(bool is_2x2, const Layer *layer, Index r, Index c) {
    const Window *k = &layer->window;
    const Tensor *x = &layer->x;
    if (is_2x2) return (Region){2 * (r * x->width + c) * x->pixel, 2, 2, 4};
    Index top = r * k->row_stride - k->top, left = c * k->column_stride - k->left;
    Index bottom = least(top + k->height, x->height + k->top), right = least(left + k->width, x->width + k->left);
    Index rows = least(bottom, x->height) - most(top, 0), columns = least(right, x->width) - most(left, 0);
    Index divisor = layer->counts_padding ? (bottom - top) * (right - left) : rows * columns;
    return (Region){(most(top, 0) * x->width + most(left, 0)) * x->pixel, rows, columns, divisor};
}

/* Whether 2x2 windows cover each pixel exactly once. */
static bool has_2x2_windows(const Layer *layer) {
    const Window plain = {2, 2, 2, 2, 0, 0};
    return memcmp(&layer->window, &plain, sizeof plain) == 0 && layer->x.height == 2 * layer->y.height &&
           layer->x.width == 2 * layer->y.width;
}

INLINE void pool(bool is_max, bool is_2x2, const Layer layer, Index batch) {
    Index pixel = layer.x.pixel, row = layer.x.width * pixel;
    FOR (n, batch)
        FOR (r, layer.y.height)
            FOR (c, layer.y.width) {
                Region region = locate(is_2x2, &layer, r, c);
                Index at = n * layer.y.example + (r * layer.y.width + c) * pixel;
                FOR_VECTORS (f, pixel) {
                    const float *x = values_of(&layer.x, n) + region.start + f;
                    Vec y = splat(is_max ? -INFINITY : 0), winner = zero(), number = zero();
                    FOR (i, region.rows)
                        FOR (j, region.columns) {
                            Vec value = load(x + i * row + j * pixel),
                                wins = either(above(value, y), has_nan(value, value));
                            y = is_max ? choose(wins, value, y) : add(y, value);
                            winner = choose(wins, number, winner);
                            number = add(number, splat(1));
                        }
                    if (!is_max) y = divide(y, splat((float)region.divisor));
                    store(layer.y.values + at + f, layer.has_relu ? relu(y) : y);
                    if (is_max && layer.saved) store(layer.saved + at + f, winner);
                }
            }
}

INLINE void unpool(bool is_max, bool is_2x2, const Layer layer, Index batch) {
    Index pixel = layer.x.pixel, row = layer.x.width * pixel;
    FOR (n, batch) {
        if (!is_2x2) clear(gradient_of(&layer.x, n), count_floats(&layer.x));
        FOR (r, layer.y.height)
            FOR (c, layer.y.width) {
                Region region = locate(is_2x2, &layer, r, c);
                Index at = n * layer.y.example + (r * layer.y.width + c) * pixel;
                FOR_VECTORS (f, pixel) {
                    Vec dy = load(layer.y.gradient + at + f), number = zero();
                    Vec winner = is_max ? load(layer.saved + at + f) : zero();
                    if (layer.has_relu) dy = relu_gradient(load(layer.y.values + at + f), dy);
                    if (!is_max) dy = divide(dy, splat((float)region.divisor));
                    FOR (i, region.rows)
                        FOR (j, region.columns) {
                            float *dx = gradient_of(&layer.x, n) + region.start + i * row + j * pixel + f;
                            Vec share = is_max ? unless(differs(winner, number), dy) : dy;
                            store(dx, is_2x2 ? share : add(load(dx), share));
                            number = add(number, splat(1));
                        }
                }
            }
    }
}

#define RUN(pass, is_max) \
    (has_2x2_windows(layer) ? pass(is_max, true, *layer, call->batch) : pass(is_max, false, *layer, call->batch))

void max_pool_forward(const Call *call, const Layer *layer) { RUN(pool, true); }
void max_pool_backward(const Call *call, const Layer *layer) { RUN(unpool, true); }
void average_pool_forward(const Call *call, const Layer *layer) { RUN(pool, false); }
void average_pool_backward(const Call *call, const Layer *layer) { RUN(unpool, false); }
