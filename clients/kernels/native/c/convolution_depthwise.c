/* A convolution with one filter for each channel. With strides s and t, and the padding's offsets left out,
 *
 *     y [r][c] = the sum over (i, j) of x [s r + i][t c + j] w [i][j] + bias,
 *
 * where each entry is a vector of channels. Each product gives dy w to the dx of its pixel, and dy x to the dw of its
 * tap. So y, dx and dw are all sums of products over a rectangle, which leaves out the padding. */
#include "matrix.h"

enum {
    VECTORS_AT_ONCE = 4, /* Fewer sums would wait for each multiply-add. */
    COLUMNS_AT_ONCE = 8, /* The pixels for so many columns of dy stay in the first-level cache for all taps. */
};

/* Where the factor of a product starts, and how far it moves with each row and column of the rectangle. */
typedef struct {
    const float *start;
    Index down, right;
} Factor;

INLINE void sum_vectors(Index vectors, bool adds, Index rows, Index columns, Factor a, Factor b, float *to, Index at) {
    Vec sum[VECTORS_AT_ONCE];
    UNROLL (v, vectors) sum[v] = zero();
    /* The last row of `a` is the one that no earlier sum has read. Fetching between the sums avoids bursts. */
    if (!adds)
        UNROLL (line, divide_up(vectors * LANES, LINE)) {
            prefetch(a.start, (rows - 1) * a.down + (columns - 1) * a.right + at + line * LINE + AHEAD);
            prefetch(to, at + line * LINE + AHEAD);
        }
    ROLLED (i, rows)
        ROLLED (j, columns) {
            const float *left = a.start + i * a.down + j * a.right + at;
            const float *right = b.start + i * b.down + j * b.right + at;
            UNROLL (v, vectors) sum[v] = mad(load(left + v * LANES), load(right + v * LANES), sum[v]);
        }
    UNROLL (v, vectors) store(to + at + v * LANES, adds ? add(load(to + at + v * LANES), sum[v]) : sum[v]);
}

/* to [channel] = the sum over the rectangle of a b, or with `adds`, to += that sum. */
INLINE void sum_products(bool adds, Index rows, Index columns, Factor a, Factor b, float *to, Index width) {
    Index at = 0;
    for (; at + VECTORS_AT_ONCE * LANES <= width; at += VECTORS_AT_ONCE * LANES)
        sum_vectors(VECTORS_AT_ONCE, adds, rows, columns, a, b, to, at);
    for (; at + 2 * LANES <= width; at += 2 * LANES) sum_vectors(2, adds, rows, columns, a, b, to, at);
    if (at < width) sum_vectors(1, adds, rows, columns, a, b, to, at);
}

/* Some consecutive numbers. An empty interval starts at 0, so that it points into its array. */
typedef struct {
    Index first, count;
} Interval;

/* The numbers k from `first` to `end` for which `offset` + k `stride` is at least 0 and below `size`. */
INLINE Interval find_inside(Index first, Index end, Index offset, Index stride, Index size) {
    while (first < end && offset + first * stride < 0) first++;
    while (first < end && offset + (end - 1) * stride >= size) end--;
    return (Interval){first < end ? first : 0, end - first};
}

static Index count_taps(const Layer *layer) { return layer->window.height * layer->window.width; }

/* w and dw as [tap][channel], dw in PyTorch's order, and the bias's gradient */
Index depthwise_scratch_size(const Layer *layer) { return (3 * count_taps(layer) + 1) * layer->x.pixel; }

/* [channel][tap] -> [tap][channel] */
static const float *load_filters(const Call *call, const Layer *layer) {
    Index taps = count_taps(layer);
    transpose(layer->x.channels, taps, call->weights + layer->weight->offset, taps, call->scratch, layer->x.pixel,
              true);
    return call->scratch;
}

/* x [batch][height][width][channel] -> y [batch][rows][columns][channel] */
void depthwise_forward(const Call *call, const Layer *layer) {
    const Tensor x = layer->x, y = layer->y;
    const Window k = layer->window;
    const float *w = load_filters(call, layer);
    Index pixel = x.pixel;
    FOR (n, call->batch)
        FOR (r, y.height) {
            Index top = r * k.row_stride - k.top;
            Interval i = find_inside(0, k.height, top, 1, x.height);
            float *row = values_of(&y, n) + r * y.width * pixel;
            FOR (c, y.width) {
                Index left = c * k.column_stride - k.left;
                Interval j = find_inside(0, k.width, left, 1, x.width);
                Index corner = i.count && j.count ? (top + i.first) * x.width + left + j.first : 0;
                Factor image = {values_of(&x, n) + corner * pixel, x.width * pixel, pixel};
                Factor filter = {w + (i.first * k.width + j.first) * pixel, k.width * pixel, pixel};
                sum_products(false, i.count, j.count, image, filter, row + c * pixel, pixel);
            }
            add_bias_and_apply_relu(call, layer, row, y.width);
        }
}

/* The outputs, of `size` in all, whose windows of `taps` hold the input at `padded`, which counts the padding. */
INLINE Interval find_readers(Index padded, Index taps, Index stride, Index size) {
    uint32_t step = (uint32_t)stride;
    Index first = padded < taps ? 0 : (uint32_t)(padded - taps) / step + 1;
    Index end = least(size, (uint32_t)padded / step + 1);
    return first < end ? (Interval){first, end - first} : (Interval){0, 0};
}

/* One row of dx. The next output reads a pixel with a tap that is one stride earlier. */
static void write_input_gradient(const Layer *layer, const float *w, Index n, Index r) {
    const Tensor x = layer->x, y = layer->y;
    const Window k = layer->window;
    Index pixel = x.pixel;
    Interval i = find_readers(r + k.top, k.height, k.row_stride, y.height);
    FOR (c, x.width) {
        Interval j = find_readers(c + k.left, k.width, k.column_stride, y.width);
        /* dw reads a later row of x soon. */
        for (Index at = 0; at < pixel; at += LINE)
            prefetch(values_of(&x, n), ((r + k.height - k.top) * x.width + c) * pixel + at);
        Index tap = (r + k.top - i.first * k.row_stride) * k.width + c + k.left - j.first * k.column_stride;
        Factor dy = {gradient_of(&y, n) + (i.first * y.width + j.first) * pixel, y.width * pixel, pixel};
        Factor filter = {w + (i.count && j.count ? tap : 0) * pixel, -k.row_stride * k.width * pixel,
                         -k.column_stride * pixel};
        sum_products(false, i.count, j.count, dy, filter, gradient_of(&x, n) + (r * x.width + c) * pixel, pixel);
    }
}

/* dw [tap][channel] += the terms of one row of dy */
static void add_weight_gradient(const Layer *layer, float *dw, Index n, Index r) {
    const Tensor x = layer->x, y = layer->y;
    const Window k = layer->window;
    Index pixel = x.pixel, top = r * k.row_stride - k.top;
    Interval rows = find_inside(0, k.height, top, 1, x.height);
    for (Index first = 0; first < y.width; first += COLUMNS_AT_ONCE)
        FOR (j, k.width) {
            Index end = least(first + COLUMNS_AT_ONCE, y.width);
            Interval c = find_inside(first, end, j - k.left, k.column_stride, x.width);
            Factor dy = {gradient_of(&y, n) + (r * y.width + c.first) * pixel, 0, pixel};
            for (Index i = rows.first; c.count && i < rows.first + rows.count; i++) {
                Index corner = (top + i) * x.width + c.first * k.column_stride + j - k.left;
                Factor image = {values_of(&x, n) + corner * pixel, 0, k.column_stride * pixel};
                sum_products(true, 1, c.count, dy, image, dw + (i * k.width + j) * pixel, pixel);
            }
        }
}

void depthwise_backward(const Call *call, const Layer *layer) {
    Index taps = count_taps(layer), pixel = layer->x.pixel, size = count_summed_examples(call);
    const float *w = load_filters(call, layer);
    float *dw = call->scratch + taps * pixel, *dbias = dw + taps * pixel, *flat = dbias + pixel;
    for (Index start = 0; start < call->batch; start += size) {
        clear(dw, (taps + 1) * pixel);
        for (Index n = start; n < start + size; n++) {
            undo_relu_and_sum_bias(layer, n, dbias);
            /* The rows of dx follow those of dy, which are then still in the cache. */
            for (Index r = 0, written = 0; r < layer->y.height; r++) {
                if (trains(layer->weight)) add_weight_gradient(layer, dw, n, r);
                Index end = layer->x.gradient ? (r + 1) * layer->x.height / layer->y.height : 0;
                for (; written < end; written++) write_input_gradient(layer, w, n, written);
            }
        }
        transpose(taps, layer->x.channels, dw, pixel, flat, taps, false);
        deliver(call, layer->weight, start, flat);
        deliver(call, layer->bias, start, dbias);
    }
}
