/* Layers that treat each entry alone: sums, ReLU, tanh and dropout. A ReLU that follows no layer is a sum of one. */
#include "matrix.h"

#define FOR_ENTRIES(at, tensor, n) \
    for (Index at = (n) * (tensor).example, end = at + count_floats(&(tensor)); at < end; at += LANES)

/* Turn an example's gradient of the layer's ReLU, if it has one, into that of the ReLU's input. */
void undo_relu(const Layer *layer, Index n) {
    if (!layer->has_relu) return;
    const Tensor y = layer->y;
    FOR_ENTRIES (at, y, n) store(y.gradient + at, relu_gradient(load(y.values + at), load(y.gradient + at)));
}

void sum_forward(const Call *call, const Layer *layer) {
    const Layer l = *layer;
    FOR (n, call->batch)
        FOR_ENTRIES (at, l.y, n) {
            Vec y = load(l.x.values + at);
            if (l.other.values) y = add(y, load(l.other.values + at));
            store(l.y.values + at, l.has_relu ? relu(y) : y);
        }
}

void sum_backward(const Call *call, const Layer *layer) {
    const Layer l = *layer;
    FOR (n, call->batch)
        FOR_ENTRIES (at, l.y, n) {
            Vec dy = load(l.y.gradient + at);
            if (l.has_relu) dy = relu_gradient(load(l.y.values + at), dy);
            if (l.x.gradient) store(l.x.gradient + at, dy);
            if (l.other.gradient) store(l.other.gradient + at, dy);
        }
}

/* tanh x = e / (e + 2) with e = exp(2 x) - 1. The series gives exp(x / 16) - 1, and e (e + 2) doubles the exponent. */
INLINE Vec hyperbolic_tangent(Vec x) {
    x = times(1.F / 16, larger(splat(-10), choose(above(x, splat(10)), splat(10), x)));
    static const float SERIES[] = {1.F / 120, 1.F / 24, 1.F / 6, 1.F / 2};
    Vec e = splat(1.F / 720);
    UNROLL (i, 4) e = mad(e, x, splat(SERIES[i]));
    e = mad(e, mul(x, x), x);
    UNROLL (i, 5) e = mad(e, e, add(e, e));
    return divide(e, add(e, splat(2)));
}

void tanh_forward(const Call *call, const Layer *layer) {
    const Tensor x = layer->x, y = layer->y;
    FOR (n, call->batch)
        FOR_ENTRIES (at, y, n) store(y.values + at, hyperbolic_tangent(load(x.values + at)));
}

void tanh_backward(const Call *call, const Layer *layer) {
    const Tensor x = layer->x, y = layer->y;
    FOR (n, call->batch)
        FOR_ENTRIES (at, y, n) {
            Vec value = load(y.values + at);
            store(x.gradient + at, mul(load(y.gradient + at), mad(sub(zero(), value), value, splat(1))));
        }
}

/* PyTorch has drawn the mask, as [example][channel] or [example][channel][pixel]. */
static void apply_mask(const Call *call, const Layer *layer, const float *from, float *to) {
    const Tensor t = layer->x;
    Index pixels = count_pixels(&t), each = layer->drops_channels ? 1 : pixels;
    float *factors = call->scratch;
    FOR (n, call->batch) {
        const float *mask = layer->saved + n * t.channels * each;
        if (each == 1) copy(factors, mask, t.channels);
        else transpose(t.channels, pixels, mask, pixels, factors, t.pixel, true);
        FOR (p, pixels)
            FOR_VECTORS (f, t.pixel) {
                Index at = n * t.example + p * t.pixel + f;
                store(to + at, mul(load(from + at), load(factors + (each == 1 ? 0 : p * t.pixel) + f)));
            }
    }
}

void dropout_forward(const Call *call, const Layer *layer) {
    apply_mask(call, layer, layer->x.values, layer->y.values);
}
void dropout_backward(const Call *call, const Layer *layer) {
    apply_mask(call, layer, layer->y.gradient, layer->x.gradient);
}
