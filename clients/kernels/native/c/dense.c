/* A dense layer: y [batch][out] = x [batch][in] w^T + bias, with w [out][in] as in PyTorch.
 * Backward: dx = dy w, dw = dy^T x, and dbias is the sum of dy over the batch. */
#include "dense.h"
#include "matrix.h"
#include "sgd.h"

enum {
    SPAN = 1024,       /* Four rows of so many weights fit the first-level cache, */
    EXAMPLES = 66,     /* and so many examples the second. */
    UNITS = 24,        /* So many rows of weights give their part of dx, and are updated while they are in the cache. */
    LARGE_BATCH = 48,  /* From so many examples on, reloading dx costs more, and a part has five times as many rows. */
    INPUTS = 16384,    /* The columns of a part cover about so many floats of x, */
    MIN_COLUMNS = 256, /* unless that gives it fewer columns than this. */
};

Index dense_scratch_size(const Layer *layer) { return layer->y.pixel * LANES; }

void dense_forward(const Call *call, const Layer *layer) {
    const Tensor y = layer->y;
    Index in = layer->x.channels, span = round_up(divide_up(in, divide_up(in, SPAN)), 2 * LANES);
    FOR_VECTORS (unit, y.channels) store(y.values + unit, load_parameter(call, layer->bias, unit, 0));
    for (Index n = 1; n < call->batch; n++) copy(values_of(&y, n), y.values, y.pixel);
    const float *weights = call->weights + layer->weight->offset;
    for (Index from = 0; from < in; from += span)
        for (Index n = 0; n < call->batch; n += EXAMPLES)
            dense_add_dots(layer, weights, n, least(n + EXAMPLES, call->batch), from, least(span, in - from));
    if (!layer->has_relu) return;
    FOR (n, call->batch)
        FOR_VECTORS (i, y.channels) store(values_of(&y, n) + i, relu(load(values_of(&y, n) + i)));
}

/* A block of w. It has whole vectors of columns, or else the last few columns, which go through scratch memory. */
typedef struct {
    Index unit, units, column, columns;
} Part;

/* dx += dy w */
static void add_input_gradient(const Call *call, const Layer *layer, Part part) {
    Index in = layer->x.channels;
    Product p = {.rows = call->batch,
                 .columns = round_up(part.columns, LANES),
                 .depth = part.units,
                 .a = layer->y.gradient + part.unit,
                 .a_row = layer->y.example,
                 .a_step = 1,
                 .b = call->weights + layer->weight->offset + part.unit * in + part.column,
                 .b_row = in,
                 .c = layer->x.gradient + part.column,
                 .c_row = layer->x.example,
                 .adds = part.unit > 0};
    if (part.columns < LANES) {
        FOR (i, part.units) store(call->scratch + i * LANES, load_few(p.b + i * in, part.columns));
        p.b = call->scratch;
        p.b_row = LANES;
    }
    multiply(&p);
}

/* dw = dy^T x */
static void deliver_weight_gradient(const Call *call, const Layer *layer, Part part, const float *dy, Index dy_row) {
    Index in = layer->x.channels, first = part.unit * in + part.column;
    Product p = {.rows = part.units,
                 .columns = round_up(part.columns, LANES),
                 .depth = call->batch,
                 .a = dy + part.unit,
                 .a_row = 1,
                 .a_step = dy_row,
                 .b = layer->x.values + part.column,
                 .b_row = layer->x.example,
                 .c = call->scratch,
                 .c_row = LANES};
    if (part.columns < LANES) {
        multiply(&p);
        FOR (i, part.units) deliver_part(call, layer->weight, 0, p.c + i * LANES, first + i * in, part.columns);
        return;
    }
    const Sgd sgd = sgd_from(call, layer->weight, first);
    p.sgd = call->mode == DESCEND ? &sgd : NULL;
    p.c = (p.sgd ? call->weights : call->gradient) + layer->weight->offset + first;
    p.c_row = in;
    p.adds = call->mode == ACCUMULATE;
    multiply(&p);
}

/* One pass over the weights. Without `dy`, they get no gradient. */
static void visit_weights(const Call *call, const Layer *layer, bool needs_dx, const float *dy, Index dy_row) {
    Index in = layer->x.channels, out = layer->y.channels, whole = in / LANES * LANES;
    Index widest = most(MIN_COLUMNS, INPUTS / call->batch);
    Index units = !needs_dx ? out : call->batch < LARGE_BATCH ? UNITS : 5 * UNITS;
    Index width = round_up(divide_up(in, divide_up(in, widest)), 2 * LANES);
    for (Part part = {0}; part.column < in; part.column += part.columns) {
        part.columns = part.column < whole ? least(width, whole - part.column) : in - whole;
        for (part.unit = 0; part.unit < out; part.unit += units) {
            part.units = least(units, out - part.unit);
            if (needs_dx) add_input_gradient(call, layer, part);
            if (dy) deliver_weight_gradient(call, layer, part, dy, dy_row);
        }
    }
}

void dense_add_gradient(const Call *call, const Layer *layer, const float *dy, Index dy_row) {
    Call adding = *call;
    adding.mode = ACCUMULATE;
    visit_weights(&adding, layer, false, dy, dy_row);
}

void dense_backward(const Call *call, const Layer *layer) {
    const Tensor y = layer->y;
    FOR (n, call->batch) undo_relu(layer, n);
    if (call->mode == PER_EXAMPLE) {
        FOR (n, call->batch) {
            deliver(call, layer->bias, n, gradient_of(&y, n));
            deliver_part(call, layer->weight, n, gradient_of(&y, n), 0, y.channels);
        }
    } else {
        FOR_VECTORS (unit, y.channels) {
            Vec sum = zero();
            FOR (n, call->batch) sum = add(sum, load(gradient_of(&y, n) + unit));
            store(call->scratch + unit, sum);
        }
        deliver(call, layer->bias, 0, call->scratch);
    }
    bool needs_dw = trains(layer->weight) && call->mode != PER_EXAMPLE;
    visit_weights(call, layer, layer->x.gradient != NULL, needs_dw ? y.gradient : NULL, y.example);
}
