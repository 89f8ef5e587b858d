/* Train several clients in turn. For a small model, a return to Python would cost more than a client's steps. */
#include "network.h"

static void subtract(float *restrict to, const float *x, const float *y, Index size) {
    FOR (i, size) to[i] = x[i] - y[i];
}

/* The call has the optimizer's numbers, the rates, the most steps of any client, and room for one client's weights. */
void fedsim_train_clients(Call *call) {
    const Clients *clients = &call->clients;
    FOR (n, clients->count) {
        const float *model = clients->models + n * clients->model_stride;
        Call own = *call;
        own.first = n * call->steps * call->stride;
        own.sizes = call->sizes + n * call->steps;
        while (own.steps && !own.sizes[own.steps - 1]) own.steps--;
        own.sgd.start = clients->has_pull ? model : NULL;
        own.sgd.shift = clients->shifts ? clients->shifts + n * clients->shift_stride : NULL;
        own.sgd.velocity = clients->velocities ? clients->velocities + n * clients->velocity_stride : NULL;
        own.initial = own.origin = NULL;
        own.loss = 0;
        copy(own.weights, model, clients->size);
        fedsim_train(&own);
        subtract(clients->updates + n * clients->size, own.weights, model, clients->size);
        clients->losses[n] = own.loss;
    }
}
