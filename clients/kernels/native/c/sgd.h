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
    if (sgd.target) sgd.target += p->offset + first;
    if (sgd.origin) sgd.origin += p->offset + first;
    return sgd;
}

/* The new w. Without `has_terms` or `has_velocity`, the caller knows that those vectors are null. */
INLINE Vec move(bool has_terms, bool has_velocity, Index lanes, const Sgd *sgd, Vec w, Index at, Vec g) {
    g = plus_times(g, sgd->decay, w);
    if (has_terms && sgd->shift) g = add(g, load_some(sgd->shift + at, lanes));
    if (has_terms && sgd->start) g = plus_times(g, sgd->pull, sub(w, load_some(sgd->start + at, lanes)));
    if (has_velocity && sgd->velocity) {
        g = plus_times(g, sgd->momentum, load_some(sgd->velocity + at, lanes));
        store_some(sgd->velocity + at, g, lanes);
    }
    return plus_times(w, -sgd->rate, g);
}

INLINE void descend(bool has_terms, bool has_velocity, Index lanes, const Sgd *sgd, float *weights, Index at, Vec g) {
    store_some(weights + at, move(has_terms, has_velocity, lanes, sgd, load_some(weights + at, lanes), at, g), lanes);
}

INLINE void descend_to_target(Index lanes, const Sgd *sgd, const float *weights, Index at, Vec g) {
    Vec w = move(true, true, lanes, sgd, load_some(weights + at, lanes), at, g);
    store_some(sgd->target + at, sgd->origin ? sub(w, load_some(sgd->origin + at, lanes)) : w, lanes);
}
