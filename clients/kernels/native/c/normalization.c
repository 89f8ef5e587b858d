/* Batch and group normalization: y = weight (x - mean) / sqrt(variance + eps) + bias.
 *
 * Both take sums over the pixels of each channel, and pool them: over the batch, or over a group of one example's
 * channels. So batch normalization treats the batch as one range of examples, with one channel in each group, and group
 * normalization treats each example as a range. `saved` has the means and the inverse deviations of each range. */
#include "network.h"

/* So many pixels are summed in float32, from the cache. The sums of such blocks are added in float64. */
enum { BLOCK = 32 };

typedef struct {
    Index first, count; /* Examples */
    Index rows, step;   /* The pixels of all these examples, and their stride. */
    Index group;        /* The channels that share their moments. */
    float *mean, *inverse;
    double *sums, *products; /* [channel] */
    float *a, *b, *c;        /* [channel] coefficients */
} Range;

Index norm_scratch_size(const Layer *layer) { return 9 * layer->x.pixel; }

static Range open_range(const Call *call, const Layer *layer, Index first) {
    const Tensor *x = &layer->x;
    Range range = {.first = first, .count = layer->groups ? 1 : call->batch};
    range.rows = range.count * count_pixels(x);
    range.step = count_pixels(x) == 1 ? x->example : x->pixel;
    range.group = layer->groups ? x->channels / layer->groups : 1;
    range.mean = layer->saved + 2 * first * x->pixel;
    range.inverse = range.mean + x->pixel;
    range.sums = (void *)call->scratch;
    range.products = range.sums + x->pixel;
    range.a = call->scratch + 4 * x->pixel;
    range.b = range.a + x->pixel;
    range.c = range.b + x->pixel;
    clear(call->scratch, 7 * x->pixel);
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
                prefetch(x, (i + BLOCK) * r.step);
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

void norm_forward(const Call *call, const Layer *layer) {
    FOR (first, layer->groups ? call->batch : 1) {
        const Range r = open_range(call, layer, first);
        find_moments(call, layer, &r);
        const float *x = values_of(&layer->x, first);
        float *y = values_of(&layer->y, first);
        Vec lowest = splat(layer->has_relu ? 0 : -INFINITY);
        for (Index start = 0, step = r.step; start < r.rows; start += BLOCK)
            FOR_VECTORS (f, layer->x.channels) {
                Vec scale = mul(load_parameter(call, layer->weight, f, 1), load(r.inverse + f));
                Vec bias = load_parameter(call, layer->bias, f, 0), mean = load(r.mean + f);
                for (Index at = start * step + f, end = least(start + BLOCK, r.rows) * step; at < end; at += step) {
                    prefetch(x, at + BLOCK * step);
                    prefetch(y, at + BLOCK * step);
                    store(y + at, larger(lowest, mad(sub(load(x + at), mean), scale, bias)));
                }
            }
    }
}

/* Undo the ReLU, and sum dy and dy (x - mean). */
static void sum_gradients(const Layer layer, const Range r) {
    const float *x = values_of(&layer.x, r.first), *y = values_of(&layer.y, r.first);
    float *dy = gradient_of(&layer.y, r.first);
    for (Index start = 0; start < r.rows; start += BLOCK)
        FOR_VECTORS (f, layer.x.channels) {
            Vec mean = load(r.mean + f), sum = zero(), product = zero();
            for (Index at = start * r.step + f, end = least(start + BLOCK, r.rows) * r.step; at < end; at += r.step) {
                prefetch(x, at + BLOCK * r.step);
                prefetch(dy, at + BLOCK * r.step);
                Vec g = load(dy + at);
                if (layer.has_relu) {
                    prefetch(y, at + BLOCK * r.step);
                    g = relu_gradient(load(y + at), g);
                    store(dy + at, g);
                }
                sum = add(sum, g);
                product = add(product, mul(g, sub(load(x + at), mean)));
            }
            float sums[LANES], products[LANES];
            store(sums, sum);
            store(products, product);
            FOR (i, LANES) r.sums[f + i] += sums[i];
            FOR (i, LANES) r.products[f + i] += products[i];
        }
}

/* dx = a dy + b (x - mean) + c */
static void write_input_gradient(const Call *call, const Layer *layer, const Range r) {
    Index channels = layer->x.channels;
    FOR_VECTORS (f, channels) store(r.a + f, mul(load_parameter(call, layer->weight, f, 1), load(r.inverse + f)));
    double size = (double)(r.rows * r.group);
    for (Index f = 0; f < channels && !uses_running_statistics(call, layer); f += r.group) {
        double sum = 0, product = 0;
        FOR (i, r.group) {
            sum += r.a[f + i] * r.sums[f + i];
            product += r.a[f + i] * r.products[f + i];
        }
        FOR (i, r.group) {
            r.b[f + i] = (float)(-product / size * r.inverse[f] * r.inverse[f]);
            r.c[f + i] = (float)(-sum / size);
        }
    }
    const float *x = values_of(&layer->x, r.first), *dy = gradient_of(&layer->y, r.first);
    float *dx = gradient_of(&layer->x, r.first);
    for (Index start = 0; start < r.rows; start += BLOCK)
        FOR_VECTORS (f, channels) {
            Vec a = load(r.a + f), b = load(r.b + f), c = load(r.c + f), mean = load(r.mean + f);
            for (Index at = start * r.step + f, end = least(start + BLOCK, r.rows) * r.step; at < end; at += r.step) {
                prefetch(x, at + BLOCK * r.step);
                prefetch(dy, at + BLOCK * r.step);
                prefetch(dx, at + BLOCK * r.step);
                store(dx + at, mad(a, load(dy + at), mad(b, sub(load(x + at), mean), c)));
            }
        }
}

void norm_backward(const Call *call, const Layer *layer) {
    Index pixel = layer->x.pixel;
    bool is_per_example = call->mode == PER_EXAMPLE;
    float *dweight = call->scratch + 7 * pixel, *dbias = dweight + pixel;
    for (Index first = 0; first < call->batch;) {
        Range r = open_range(call, layer, layer->groups ? first : 0);
        if (is_per_example) {
            r.first = first;
            r.count = 1;
            r.rows = count_pixels(&layer->x);
        }
        if (is_per_example || first == 0) clear(dweight, 2 * pixel);
        sum_gradients(*layer, r);
        if (layer->x.gradient) write_input_gradient(call, layer, r);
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
