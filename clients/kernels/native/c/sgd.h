/* The SGD step, which a matrix product can apply to a gradient that is still in registers. */
#pragma once

#include "network.h"

/* The call's optimizer, with vectors that begin at entry `first` of a parameter. */
INLINE Sgd sgd_from(const Call *call, const Parameter *p, Index first) {
    Sgd sgd = call->sgd;
    if (p->is_private) sgd.start = NULL;
    if (sgd.velocity) sgd.velocity += p->offset + first;
    if (sgd.shift) sgd.shift += p->offset + first;
    if (sgd.start) sgd.start += p->offset + first;
    return sgd;
}

/* Without `has_terms` or `has_velocity`, the caller knows that those vectors are null. */
INLINE void descend(bool has_terms, bool has_velocity, Index lanes, const Sgd *sgd, float *weights, Index at, Vec g) {
    Vec w = load_some(weights + at, lanes);
    g = plus_times(g, sgd->decay, w);
    if (has_terms && sgd->shift) g = add(g, load_some(sgd->shift + at, lanes));
    if (has_terms && sgd->start) g = plus_times(g, sgd->pull, sub(w, load_some(sgd->start + at, lanes)));
    if (has_velocity && sgd->velocity) {
        g = plus_times(g, sgd->momentum, load_some(sgd->velocity + at, lanes));
        store_some(sgd->velocity + at, g, lanes);
    }
    store_some(weights + at, plus_times(w, -sgd->rate, g), lanes);
}
