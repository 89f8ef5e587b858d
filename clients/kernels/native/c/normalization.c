/* Batch and group normalization: y = weight (x - mean) / sqrt(variance + eps) + bias.
 *
 * Both take sums over the pixels of each channel, and pool them: over the batch, or over a group of one example's
 * channels. So batch normalization treats the batch as one range of examples, with one channel in each group, and group
 * normalization treats each example as a range. `saved` has the means and the inverse deviations of each range.
 *
 * The backward pass: let u = x - mean, s = 1 / sqrt(variance + eps) and a = weight s, so that y = a u + bias. Then
 * dbias = sum(dy) and dweight = s sum(dy u). Each of a group's m entries also moves the mean by 1 / m and the variance
 * by 2 u / m, and ds / dvariance = -s^3 / 2. With sums over the group,
 *
 *     dx = a dy + b u + c,   b = -s^2 sum(a dy u) / m,   c = -sum(a dy) / m.
 *
 * Running statistics do not depend on x, so with them b = c = 0. x, y and their gradients are [batch][pixel][channel],
 * and dx may take the place of dy. */
#include "network.h"
#include "wide.h"

/* So many pixels are summed in float32, from the cache. The sums of such blocks are added in float64. */
enum { BLOCK = 32 };

typedef struct {
    Index first, count; /* Examples */
    Index rows, step;   /* The pixels of all these examples, and their stride. */
    Index group;        /* The channels that share their moments. */
    float *mean, *inverse;
    double *sums, *products; /* [channel] */
    float *b, *c;            /* [channel] */
} Range;

/* Where the vectors of one entry per channel start in scratch memory. A double takes two floats. */
enum { SUMS = 0, PRODUCTS = 2, B = 4, C = 5, DWEIGHT = 6, DBIAS = 7, NUM_VECTORS = 8 };

Index TWIN(norm_scratch_size)(const Layer *layer) { return NUM_VECTORS * layer->x.pixel; }

static Range open_range(const Call *call, const Layer *layer, Index first) {
    const Tensor *x = &layer->x;
    Range range = {.first = first, .count = layer->groups ? 1 : call->batch};
    range.rows = range.count * count_pixels(x);
    range.step = get_pixel_distance(x);
    range.group = layer->groups ? x->channels / layer->groups : 1;
    range.mean = layer->saved + 2 * first * x->pixel;
    range.inverse = range.mean + x->pixel;
    range.sums = (void *)(call->scratch + SUMS * x->pixel);
    range.products = (void *)(call->scratch + PRODUCTS * x->pixel);
    range.b = call->scratch + B * x->pixel;
    range.c = call->scratch + C * x->pixel;
    clear(call->scratch, DWEIGHT * x->pixel);
    return range;
}

static bool uses_running_statistics(const Call *call, const Layer *layer) {
    return call->batch < layer->smallest_batch;
}

/* Sum x and its square. Each block is centered on its first pixel, so a large mean costs no accuracy. */
static void sum_moments(const Tensor *t, const Range r) {
    for (Index start = 0; start < r.rows; start += BLOCK)
        FOR_VECTORS (f, t->channels) {
            const float *x = values_of(t, r.first) + start * r.step + f;
            Index count = least(BLOCK, r.rows - start);
            Vec center = load(x), sum = zero(), square = zero();
            FOR (i, count) {
                prefetch(x - f, BLOCK * (r.step + f) + i * LANES);
                Vec deviation = sub(load(x + i * r.step), center);
                sum = add(sum, deviation);
                square = add(square, mul(deviation, deviation));
            }
            float centers[LANES], sums[LANES], squares[LANES];
            store(centers, center);
            store(sums, sum);
            store(squares, square);
            double totals[LANES];
            FOR (i, LANES) totals[i] = sums[i] + (double)count * centers[i];
            FOR (i, LANES) r.sums[f + i] += totals[i];
            FOR (i, LANES) r.products[f + i] += squares[i] + centers[i] * (totals[i] + sums[i]);
        }
}

static void find_moments(const Call *call, const Layer *layer, const Range *r) {
    Index channels = layer->x.channels;
    float *running = layer->statistics < 0 ? NULL : call->statistics + layer->statistics;
    if (running && uses_running_statistics(call, layer)) {
        copy(r->mean, running, channels);
        FOR (f, channels) r->inverse[f] = (float)(1 / sqrt(running[channels + f] + layer->eps));
        return;
    }
    sum_moments(&layer->x, *r);
    if (running) running[2 * channels]++;
    double size = (double)(r->rows * r->group);
    for (Index f = 0; f < channels; f += r->group) {
        double sum = 0, square = 0;
        FOR (i, r->group) {
            sum += r->sums[f + i];
            square += r->products[f + i];
        }
        double mean = sum / size, variance = square / size - mean * mean;
        if (variance < 0) variance = 0;
        FOR (i, r->group) {
            r->mean[f + i] = (float)mean;
            r->inverse[f + i] = (float)(1 / sqrt(variance + layer->eps));
        }
        if (!running) continue;
        double share = layer->momentum < 0 ? 1.0 / running[2 * channels] : layer->momentum;
        running[f] = (float)((1 - share) * running[f] + share * mean);
        running[channels + f] = (float)((1 - share) * running[channels + f] + share * variance * size / (size - 1));
    }
}

/* One vector of channels: before the ReLU, y = a (x - mean) + bias. */
typedef struct {
    Vec mean, a, bias;
} Affine;

INLINE Affine load_affine(const Call *call, const Layer *layer, const Range *r, Index f) {
    Vec a = mul(load_parameter(call, layer->weight, f, 1), load(r->inverse + f));
    return (Affine){load(r->mean + f), a, load_parameter(call, layer->bias, f, 0)};
}

typedef enum { NO_RELU, RELU, RELU6 } Activation;

#define WITH_ACTIVATION(function, call, layer, range)           \
    ((layer)->has_ceiling ? function(RELU6, call, layer, range) \
     : (layer)->has_relu  ? function(RELU, call, layer, range)  \
                          : function(NO_RELU, call, layer, range))

/* Loop over the pixels of the block at `start`. `at` is the offset of their vector of channels `f`. Over all f, `ahead`
 * walks through the block at `next` in the order of memory, in which it is fetched fastest. */
#define FOR_BLOCK(at, ahead, r, start, next, f)                                                  \
    for (Index at = (start) * (r).step + (f), end = least((start) + BLOCK, (r).rows) * (r).step, \
               ahead = (next) * (r).step + (f) * BLOCK;                                          \
         at < end; at += (r).step, ahead += LANES)

/* A second pass starts with the blocks that the first has left in the cache. */
#define FOR_BLOCKS_BACKWARD(start, r) for (Index start = ((r).rows - 1) / BLOCK * BLOCK; start >= 0; start -= BLOCK)

INLINE void write_output(Activation activation, const Call *call, const Layer *layer, const Range r) {
    const float *x = values_of(&layer->x, r.first);
    float *y = values_of(&layer->y, r.first);
    FOR_BLOCKS_BACKWARD (start, r)
        FOR_VECTORS (f, layer->x.channels) {
            const Affine map = load_affine(call, layer, &r, f);
            FOR_BLOCK (at, ahead, r, start, start - BLOCK, f) {
                prefetch(x, ahead);
                prefetch(y, ahead);
                Vec z = mad(sub(load(x + at), map.mean), map.a, map.bias);
                if (activation == RELU6) z = apply_ceiling(z);
                store(y + at, activation == NO_RELU ? z : relu(z));
            }
        }
}

void TWIN(norm_forward)(const Call *call, const Layer *layer) {
    WIDEN_IF(fills_wide(layer->x.pixel), norm_forward, call, layer);
    FOR (first, layer->groups ? call->batch : 1) {
        const Range r = open_range(call, layer, first);
        find_moments(call, layer, &r);
        WITH_ACTIVATION(write_output, call, layer, r);
    }
}

/* The gradient before the ReLU. Computing y again from u is faster than reading it. */
INLINE Vec undo_activation(Activation activation, const Affine *map, Vec u, Vec dy) {
    Vec z = mad(u, map->a, map->bias);
    if (activation == RELU6) dy = ceiling_gradient(z, dy);
    return activation == NO_RELU ? dy : relu_gradient(z, dy);
}

/* Sum dy and dy u. */
INLINE void sum_gradients(Activation activation, const Call *call, const Layer *layer, const Range r) {
    const float *x = values_of(&layer->x, r.first), *dy = gradient_of(&layer->y, r.first);
    for (Index start = 0; start < r.rows; start += BLOCK)
        FOR_VECTORS (f, layer->x.channels) {
            const Affine map = load_affine(call, layer, &r, f);
            Vec sum = zero(), product = zero();
            FOR_BLOCK (at, ahead, r, start, start + BLOCK, f) {
                prefetch(x, ahead);
                prefetch(dy, ahead);
                Vec u = sub(load(x + at), map.mean), g = undo_activation(activation, &map, u, load(dy + at));
                sum = add(sum, g);
                product = add(product, mul(g, u));
            }
            float sums[LANES], products[LANES];
            store(sums, sum);
            store(products, product);
            FOR (i, LANES) r.sums[f + i] += sums[i];
            FOR (i, LANES) r.products[f + i] += products[i];
        }
}

/* b and c */
static void find_coefficients(const Call *call, const Layer *layer, const Range *r) {
    if (uses_running_statistics(call, layer)) return;
    const float *weight = layer->weight ? call->weights + layer->weight->offset : NULL;
    double size = (double)(r->rows * r->group);
    for (Index f = 0; f < layer->x.channels; f += r->group) {
        double sum = 0, product = 0;
        for (Index i = f; i < f + r->group; i++) {
            float a = weight ? weight[i] * r->inverse[i] : r->inverse[i];
            sum += a * r->sums[i];
            product += a * r->products[i];
        }
        for (Index i = f; i < f + r->group; i++) {
            r->b[i] = (float)(-product / size * r->inverse[f] * r->inverse[f]);
            r->c[i] = (float)(-sum / size);
        }
    }
}

INLINE void write_input_gradient(Activation activation, const Call *call, const Layer *layer, const Range r) {
    const float *x = values_of(&layer->x, r.first), *dy = gradient_of(&layer->y, r.first);
    float *dx = gradient_of(&layer->x, r.first);
    FOR_BLOCKS_BACKWARD (start, r)
        FOR_VECTORS (f, layer->x.channels) {
            const Affine map = load_affine(call, layer, &r, f);
            Vec b = load(r.b + f), c = load(r.c + f);
            FOR_BLOCK (at, ahead, r, start, start - BLOCK, f) {
                prefetch(x, ahead);
                prefetch(dy, ahead);
                Vec u = sub(load(x + at), map.mean), g = undo_activation(activation, &map, u, load(dy + at));
                store(dx + at, mad(map.a, g, mad(b, u, c)));
            }
        }
}

void TWIN(norm_backward)(const Call *call, const Layer *layer) {
    WIDEN_IF(fills_wide(layer->x.pixel), norm_backward, call, layer);
    Index pixel = layer->x.pixel;
    bool is_per_example = call->mode == PER_EXAMPLE;
    float *dweight = call->scratch + DWEIGHT * pixel, *dbias = call->scratch + DBIAS * pixel;
    for (Index first = 0; first < call->batch;) {
        Range r = open_range(call, layer, layer->groups ? first : 0);
        if (is_per_example) {
            r.first = first;
            r.count = 1;
            r.rows = count_pixels(&layer->x);
        }
        if (is_per_example || first == 0) clear(dweight, 2 * pixel);
        WITH_ACTIVATION(sum_gradients, call, layer, r);
        if (layer->x.gradient) {
            find_coefficients(call, layer, &r);
            WITH_ACTIVATION(write_input_gradient, call, layer, r);
        }
        FOR (f, layer->x.channels) {
            dweight[f] += (float)(r.products[f] * r.inverse[f]);
            dbias[f] += (float)r.sums[f];
        }
        first += r.count;
        if (!is_per_example && first < call->batch) continue;
        deliver(call, layer->weight, r.first, dweight);
        deliver(call, layer->bias, r.first, dbias);
    }
}
