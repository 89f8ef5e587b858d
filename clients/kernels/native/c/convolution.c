/* A convolution, with the 2x2 max pooling and the ReLU that may follow it. Its weights are [filter][channel][area]. */
#include "convolution.h"

#define INDEX_FLOATS ((Index)(sizeof(Index) / sizeof(float)))

static void *reserve(Plan *plan, float *scratch, Index floats) {
    float *start = scratch ? scratch + plan->size : NULL;
    /* A vector that starts in the last pixel of an image may end beyond it. */
    plan->size += spread(floats + LANES);
    return start;
}

static Plan measure(const Layer *layer) {
    const Window *k = &layer->window;
    Plan p = {.layer = layer,
              .channels = layer->x.channels,
              .filters = layer->y.channels,
              .in = layer->x.pixel,
              .out = layer->y.pixel};
    p.area = k->height * k->width;
    p.taps = p.channels * p.area;
    p.run = round_up(k->width * p.in, LANES);
    p.height = layer->y.height << layer->has_pool;
    p.width = layer->y.width << layer->has_pool;
    Index rows = round_up(p.height, layer->algorithm == DIRECT ? 1 : TILE);
    Index columns = round_up(p.width, layer->algorithm == WINOGRAD ? TILE : 1);
    p.z_row = columns * p.out;
    p.z_image = (layer->algorithm == WINOGRAD ? rows : p.height) * p.z_row;
    p.x_rows = most((rows - 1) * k->row_stride + k->height, k->top + layer->x.height);
    p.x_row = round_up(most((columns - 1) * k->column_stride + k->width, k->left + layer->x.width) * p.in, LANES);
    p.x_image = p.x_rows * p.x_row;
    /* Filters that exceed the cache must serve more tiles each time that they are read. */
    p.tiles = p.channels * p.out > CACHED_FILTERS ? MAX_TILES : FEW_TILES;
    p.images = least(layer->planned_batch, most(1, p.tiles * TILE * TILE / (rows * columns)));
    return p;
}

static Plan make_plan(const Layer *layer, float *scratch) {
    Plan p = measure(layer);
    const Window *k = &layer->window;
    Index backward = layer->y.gradient != NULL, pixels = p.height * p.width;
    p.bordered = reserve(&p, scratch, p.images * p.x_image);
    p.z = reserve(&p, scratch, most(TILE * p.z_row, p.images * p.z_image));
    p.w = reserve(&p, scratch, p.area * p.in * p.out);
    p.bias = reserve(&p, scratch, p.out);
    p.tap_offsets = reserve(&p, scratch, INDEX_FLOATS * p.taps);
    p.pixel_offsets = reserve(&p, scratch, INDEX_FLOATS * p.images * pixels);
    if (layer->algorithm != DIRECT) {
        bool by_rows = layer->algorithm == WINOGRAD_ROWS;
        Index points = TILE + k->height - 1, planes = by_rows ? points : points * points;
        p.u_plane = spread((by_rows ? k->width : 1) * p.in * p.out);
        p.v_plane = spread(by_rows ? p.x_row : p.tiles * p.in);
        p.m_plane = by_rows ? 0 : spread(p.tiles * p.out);
        p.u = reserve(&p, scratch, planes * p.u_plane);
        p.v = reserve(&p, scratch, planes * p.v_plane);
        p.m = reserve(&p, scratch, planes * p.m_plane);
        p.du = reserve(&p, scratch, backward * planes * p.u_plane);
        p.lane_x = reserve(&p, scratch, has_few_filters(&p) * p.x_image * LANES);
        p.lane_v = reserve(&p, scratch, has_few_filters(&p) * planes * p.v_plane * LANES);
    }
    p.dx = reserve(&p, scratch, backward * p.images * p.x_image);
    p.dw = reserve(&p, scratch, backward * k->height * p.run * p.out);
    p.flat = reserve(&p, scratch, backward * STRIP * p.taps);
    p.patches = reserve(&p, scratch, backward * PATCHES * p.area * p.in);
    Index windows = backward * layer->skips_losers * spread(count_pixels(&layer->y));
    p.terms = reserve(&p, scratch, p.out * windows);
    p.winners = reserve(&p, scratch, p.out * windows);
    p.term_offsets = reserve(&p, scratch, windows);
    p.window_offsets = reserve(&p, scratch, windows);
    return p;
}

static Layer make_direct(Layer layer) {
    layer.algorithm = DIRECT;
    return layer;
}

Index convolution_scratch_size(const Layer *layer) {
    const Layer direct = make_direct(*layer);
    return most(make_plan(layer, NULL).size, make_plan(&direct, NULL).size);
}

static Plan begin(const Call *call, const Layer *layer) {
    Plan p = make_plan(layer, call->scratch);
    const Window k = layer->window;
    Index *tap = p.tap_offsets, *pixel = p.pixel_offsets;
    FOR (i, p.channels)
        FOR (r, k.height)
            FOR (c, k.width) *tap++ = r * p.x_row + c * p.in + i;
    FOR (n, p.images)
        FOR (r, p.height)
            FOR (c, p.width) *pixel++ = n * p.x_image + r * k.row_stride * p.x_row + c * k.column_stride * p.in;
    clear(p.bordered, p.images * p.x_image + LANES);
    return p;
}

/* For rows of an image, memcpy takes longer to start than to copy. */
INLINE void copy_row(float *to, const float *from, Index length) {
    if (length < LANES) {
        copy(to, from, length);
        return;
    }
    FOR_VECTORS (i, length - LANES) {
        prefetch(from, i + AHEAD);
        store(to + i, in_register(load(from + i)));
    }
    store(to + length - LANES, load(from + length - LANES));
}

/* Let p->x hold a chunk. Images without a border are read in place, but for the last, after which no memory is left. */
static void load_chunk(const Call *call, Plan *p, Index first, Index count) {
    const Tensor *x = &p->layer->x;
    Index length = x->width * x->pixel;
    if (!has_border(p) && first + count < call->batch) {
        p->x = values_of(x, first);
        return;
    }
    p->x = p->bordered;
    FOR (n, count)
        FOR (r, x->height) copy_row(p->x + locate_row(p, n, r), values_of(x, first + n) + r * length, length);
}

static void crop_gradients(const Plan *p, Index first, Index count) {
    const Tensor *x = &p->layer->x;
    Index length = x->width * x->pixel;
    FOR (n, count)
        FOR (r, x->height) copy_row(gradient_of(x, first + n) + r * length, p->dx + locate_row(p, n, r), length);
}

void finish_band(const Plan *plan, const float *band, Index n, Index top) {
    const Layer layer = *plan->layer;
    Index out = plan->out, row = plan->z_row, rows = least(TILE, plan->height - top);
    for (Index r = 0; r < rows; r += 1 + layer.has_pool)
        FOR_VECTORS (f, out) {
            Vec bias = load(plan->bias + f);
            const float *z = band + r * row + f;
            Index at = n * layer.y.example + ((top + r) >> layer.has_pool) * layer.y.width * out + f;
            for (Index c = 0; c < layer.y.width * out; c += out) {
                const float *a = z + (c << layer.has_pool);
                if (layer.has_pool)
                    finish_window(&layer, at + c, bias, load(a), load(a + out), load(a + row), load(a + row + out));
                else finish_pixel(&layer, at + c, add(load(a), bias));
            }
        }
}

static bool has_zero_bias(const Call *call, const Layer *layer) {
    if (!layer->bias) return false;
    FOR (f, layer->bias->size)
        if (call->weights[layer->bias->offset + f] != 0) return false;
    return true;
}

/* x [batch][height][width][channel] -> z [batch][rows][columns][filter] -> y, which pooling halves in both ways */
void convolution_forward(const Call *call, const Layer *layer) {
    /* Until a bias has left zero, a blank patch must give exactly 0, at which a ReLU passes no gradient. Winograd's
     * algorithm would leave rounding noise there. */
    const Layer direct = make_direct(*layer);
    if (has_zero_bias(call, layer)) layer = &direct;
    Plan p = begin(call, layer);
    transpose(p.filters, p.taps, call->weights + layer->weight->offset, p.taps, p.w, p.out, true);
    FOR_VECTORS (f, p.out) store(p.bias + f, load_parameter(call, layer->bias, f, 0));
    if (layer->algorithm == WINOGRAD_ROWS) rows_prepare_forward(&p);
    if (layer->algorithm == WINOGRAD) winograd_prepare_forward(&p);
    Index done = has_few_filters(&p) && !uses_wide ? few_filters_forward(&p, call->batch) : 0;
    for (Index first = done; first < call->batch; first += p.images) {
        Index count = least(p.images, call->batch - first);
        load_chunk(call, &p, first, count);
        if (layer->algorithm == DIRECT) direct_forward(&p, first, count);
        if (layer->algorithm == WINOGRAD_ROWS) rows_forward(&p, first, count);
        if (layer->algorithm == WINOGRAD) winograd_forward(&p, first, count);
    }
}

/* Return the gradient of a chunk's z, given that of y. */
static const float *unpool(const Plan *p, Index first, Index count) {
    const Layer *layer = p->layer;
    const Tensor y = layer->y;
    Index length = y.width * y.pixel, z_row = p->z_row;
    if (!layer->has_pool && count_floats(&y) == p->z_image && y.example == p->z_image) return gradient_of(&y, first);
    FOR (n, count)
        FOR (r, y.height) {
            Index at = (first + n) * y.example + r * length;
            float *dz = p->z + n * p->z_image + (r << layer->has_pool) * z_row;
            if (!layer->has_pool) {
                copy_row(dz, y.gradient + at, length);
                continue;
            }
            const float *winners = layer->saved + at;
            for (Index c = 0; c < length; c += y.pixel)
                FOR_VECTORS (f, y.pixel) {
                    Vec dy = load(y.gradient + at + c + f), winner = load(winners + c + f);
                    UNROLL (q, 4)
                        store(dz + q / 2 * z_row + q % 2 * y.pixel + 2 * c + f,
                              unless(differs(winner, splat((float)q)), dy));
                }
        }
    return p->z;
}

/* Bring the gradients of some filters into PyTorch's order. */
static void reorder_filters(const Plan *p, Index first, Index count) {
    const Window k = p->layer->window;
    if (!p->layer->skips_losers) {
        transpose(p->taps, count, p->dw + first, p->out, p->flat, p->taps, false);
        return;
    }
    FOR (f, count) {
        const float *dw = p->dw + (first + f) * k.height * p->run;
        float *to = p->flat + f * p->taps;
        if (p->in % LANES == 0) transpose(p->area, p->channels, dw, p->in, to, p->area, false);
        else
            FOR (i, p->channels)
                FOR (r, k.height)
                    FOR (c, k.width) *to++ = dw[r * p->run + c * p->in + i];
    }
}

static void deliver_gradients(const Call *call, const Plan *p, Index n) {
    deliver(call, p->layer->bias, n, p->bias);
    if (!trains(p->layer->weight)) return;
    for (Index first = 0; first < p->filters; first += STRIP) {
        Index count = least(STRIP, p->filters - first);
        reorder_filters(p, first, count);
        deliver_part(call, p->layer->weight, n, p->flat, first * p->taps, count * p->taps);
    }
}

/* Compute dx of the examples from `start` to `end`, and deliver the sum of their parameters' gradients. */
static void backward_range(const Call *call, Plan *p, Index start, Index end) {
    const Layer *layer = p->layer;
    bool needs_dx = layer->x.gradient, needs_dw = trains(layer->weight), is_winograd = layer->algorithm == WINOGRAD;
    bool dw_from_dz = needs_dw && !layer->skips_losers;
    clear(p->bias, p->out);
    if (!is_winograd || !dw_from_dz) clear(p->dw, layer->window.height * p->run * p->out);
    for (Index first = start; first < end; first += p->images) {
        Index count = least(p->images, end - first);
        FOR (n, count) undo_relu_and_sum_bias(layer, first + n, p->bias);
        if (needs_dw) load_chunk(call, p, first, count);
        if (needs_dw && layer->skips_losers) winners_add_weight_gradient(p, first, count);
        if (!needs_dx && !dw_from_dz) continue;
        const float *dz = unpool(p, first, count);
        if (needs_dx) clear(p->dx, count * p->x_image);
        if (is_winograd) winograd_backward(p, dz, count, first == start, dw_from_dz);
        if (!is_winograd && dw_from_dz) direct_add_weight_gradient(p, dz, count);
        if (!is_winograd && needs_dx) direct_add_input_gradient(p, dz, count);
        if (needs_dx) crop_gradients(p, first, count);
    }
    if (is_winograd && dw_from_dz) winograd_restore_filters(p);
    deliver_gradients(call, p, start);
}

/* dy -> dz, which is 0 where the ReLU was off or the pooling was lost -> dx, dw and dbias */
void convolution_backward(const Call *call, const Layer *layer) {
    Plan p = begin(call, layer);
    if (layer->x.gradient) {
        const float *w = call->weights + layer->weight->offset;
        FOR (f, p.filters) transpose(p.channels, p.area, w + f * p.taps, p.area, p.w + f * p.area * p.in, p.in, true);
        if (layer->algorithm == WINOGRAD) winograd_prepare_backward(&p);
    }
    /* The tiles at the edges reach beyond z. */
    if (layer->algorithm == WINOGRAD) clear(p.z, p.images * p.z_image);
    Index size = count_summed_examples(call);
    for (Index n = 0; n < call->batch; n += size) backward_range(call, &p, n, n + size);
}
