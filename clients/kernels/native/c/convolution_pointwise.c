/* A 1x1 convolution without stride or padding is a dense layer on each pixel, so it needs no copy of the images.
 * With one row for each pixel of the batch:
 *
 *     y [row][filter] = x [row][channel] w^T + bias,   dx = dy w,   dw = dy^T x.
 *
 * Each sum has the order that it has in convolution_direct.c. */
#include "matrix.h"

/* So many rows are taken at a time, and stay in the cache for the next product. */
enum { ROWS_AT_ONCE = 96 };

/* Roughly the multiply-adds of a tile in matrix_tiles.c: its sums, and the longest depth that it takes at once. */
enum { TILE_SUMS = 96, TILE_DEPTH = 64 };

/* The next rows of an array with `rows` in all, to fetch during one product of the given size. */
static Stream plan_stream(const float *array, Index row, Index done, Index rows, Index columns, Index depth) {
    if (done >= rows) return (Stream){array, array, 0};
    Index tiles = divide_up(ROWS_AT_ONCE * columns, TILE_SUMS) * divide_up(depth, TILE_DEPTH);
    Index floats = least(ROWS_AT_ONCE, rows - done) * row;
    return (Stream){array + done * row, array + done * row + floats, divide_up(floats, tiles * LINE)};
}

static Index count_padded_weights(const Layer *layer) { return spread(layer->x.pixel * layer->y.pixel); }

/* w, dw and the bias's gradient */
Index pointwise_scratch_size(const Layer *layer) { return 2 * count_padded_weights(layer) + layer->y.pixel; }

void pointwise_forward(const Call *call, const Layer *layer) {
    const Tensor x = layer->x, y = layer->y;
    Index rows = call->batch * count_pixels(&x), x_row = get_pixel_distance(&x), y_row = get_pixel_distance(&y);
    float *w = call->scratch; /* [channel][filter] */
    transpose(y.channels, x.channels, call->weights + layer->weight->offset, x.channels, w, y.pixel, true);
    for (Index first = 0; first < rows; first += ROWS_AT_ONCE) {
        Index count = least(ROWS_AT_ONCE, rows - first);
        Stream streams[NUM_STREAMS] = {plan_stream(x.values, x_row, first + count, rows, y.pixel, x.channels),
                                       plan_stream(y.values, y_row, first + count, rows, y.pixel, x.channels),
                                       {x.values, x.values, 0}};
        multiply(&(Product){.rows = count,
                            .columns = y.pixel,
                            .depth = x.channels,
                            .a = x.values + first * x_row,
                            .a_row = x_row,
                            .a_step = 1,
                            .b = w,
                            .b_row = y.pixel,
                            .c = y.values + first * y_row,
                            .c_row = y_row,
                            .streams = streams});
        add_bias_and_apply_relu(call, layer, y.values + first * y_row, count);
    }
}

/* Compute dx of the examples from `start` to `end`, and deliver the sum of their parameters' gradients. */
static void backward_range(const Call *call, const Layer *layer, Index start, Index end) {
    const Tensor x = layer->x, y = layer->y;
    Index pixels = count_pixels(&x), x_row = get_pixel_distance(&x), y_row = get_pixel_distance(&y);
    float *w = call->scratch, *dw = w + count_padded_weights(layer), *dbias = dw + count_padded_weights(layer);
    clear(dbias, y.pixel);
    for (Index first = start * pixels, n = start; first < end * pixels; first += ROWS_AT_ONCE) {
        Index count = least(ROWS_AT_ONCE, end * pixels - first);
        for (; n * pixels < first + count; n++) undo_relu_and_sum_bias(layer, n, dbias);
        /* Both products share the fetching, so each fetches at half the pace. */
        Index done = first + count, rows = end * pixels, columns = 2 * x.pixel;
        Stream streams[NUM_STREAMS] = {
            plan_stream(y.gradient, y_row, done, rows, columns, y.channels),
            plan_stream(x.values, x_row, done, rows, columns, y.channels),
            plan_stream(x.gradient ? x.gradient : x.values, x_row, done, rows, columns, y.channels)};
        if (x.gradient)
            multiply(&(Product){.rows = count,
                                .columns = x.pixel,
                                .depth = y.channels,
                                .a = y.gradient + first * y_row,
                                .a_row = y_row,
                                .a_step = 1,
                                .b = w,
                                .b_row = x.pixel,
                                .c = x.gradient + first * x_row,
                                .c_row = x_row,
                                .streams = streams});
        if (trains(layer->weight))
            multiply(&(Product){.rows = y.channels,
                                .columns = x.pixel,
                                .depth = count,
                                .a = y.gradient + first * y_row,
                                .a_row = 1,
                                .a_step = y_row,
                                .b = x.values + first * x_row,
                                .b_row = x_row,
                                .c = dw,
                                .c_row = x.pixel,
                                .adds = first > start * pixels,
                                .streams = streams});
    }
    deliver(call, layer->bias, start, dbias);
    if (trains(layer->weight))
        FOR (f, y.channels) deliver_part(call, layer->weight, start, dw + f * x.pixel, f * x.channels, x.channels);
}

/* In scratch memory, w and dw are [filter][channel], with the channels padded. */
void pointwise_backward(const Call *call, const Layer *layer) {
    const Tensor x = layer->x;
    const float *w = call->weights + layer->weight->offset;
    FOR (f, layer->y.channels)
        FOR_VECTORS (i, x.channels)
            store(call->scratch + f * x.pixel + i, load_some(w + f * x.channels + i, x.channels - i));
    Index size = count_summed_examples(call);
    for (Index n = 0; n < call->batch; n += size) backward_range(call, layer, n, n + size);
}
