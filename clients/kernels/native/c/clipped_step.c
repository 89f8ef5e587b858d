/* An SGD step with the gradient clipped to a norm, which `Sgd` in network.h defines.
 *
 * It rounds as the same step does in PyTorch on x86-64, so that a run may take either. clipping.py checks that. */
#include "network.h"

/* Add the terms of the objective that the backward pass leaves out, and return the sum. */
INLINE Vec complete_gradient(Index lanes, const Sgd *sgd, const float *weights, float *gradient, Index at) {
    Vec g = load_some(gradient + at, lanes);
    if (!sgd->shift && sgd->shift_decay == 0 && !sgd->start) return g;
    Vec w = load_some(weights + at, lanes);
    if (sgd->shift) g = add(g, load_some(sgd->shift + at, lanes));
    if (sgd->shift_decay != 0) g = plus_times(g, sgd->shift_decay, w);
    if (sgd->start) g = plus_times(g, sgd->pull, sub(w, load_some(sgd->start + at, lanes)));
    store_some(gradient + at, g, lanes);
    return g;
}

/* Complete the gradient, and return its norm. */
static float measure_gradient(const Sgd sgd, const float *weights, float *gradient, Index size) {
    Index rest = size % LANES, whole = size - rest;
    Vec squares = zero();
    FOR_VECTORS (i, whole) {
        Vec g = complete_gradient(LANES, &sgd, weights, gradient, i);
        squares = add(squares, mul(g, g));
    }
    float lanes[LANES], sum = 0;
    store(lanes, squares);
    FOR (i, LANES) sum += lanes[i];
    if (rest) complete_gradient(rest, &sgd, weights, gradient, whole);
    /* PyTorch's compiler has fused only the products that do not fill half a vector. */
    Index first_fused = size - size % (LANES / 2);
    for (Index i = whole; i < first_fused; i++) sum += gradient[i] * gradient[i];
    for (Index i = first_fused; i < size; i++) sum = fmaf(gradient[i], gradient[i], sum);
    return sqrtf(sum);
}

INLINE void update(Index lanes, const Sgd *sgd, float factor, float *weights, const float *gradient, Index at) {
    Vec w = load_some(weights + at, lanes), g = times(factor, load_some(gradient + at, lanes));
    if (sgd->decay != 0) g = plus_times(g, sgd->decay, w);
    if (sgd->velocity) {
        g = add(times(sgd->momentum, load_some(sgd->velocity + at, lanes)), g);
        store_some(sgd->velocity + at, g, lanes);
    }
    store_some(weights + at, plus_times(w, -sgd->rate, g), lanes);
}

/* weights [size] and gradient [size], which is overwritten. No parameter may be frozen or private. */
void take_clipped_step(const Call *call) {
    const Sgd sgd = call->sgd;
    const Parameter *last = call->parameters + call->num_parameters - 1;
    Index size = last->offset + last->size, rest = size % LANES, whole = size - rest;
    float *weights = call->weights, *gradient = call->gradient;
    float factor = 1 / (measure_gradient(sgd, weights, gradient, size) + 1e-6F) * sgd.clip_norm;
    if (factor > 1) factor = 1;
    FOR_VECTORS (i, whole) update(LANES, &sgd, factor, weights, gradient, i);
    if (rest) update(rest, &sgd, factor, weights, gradient, whole);
}
