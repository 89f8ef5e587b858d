/* A convolution whose channels and filters form groups is one ordinary convolution for each group. That reads and
 * writes copies of the group's channels, and its filters are a consecutive part of w [filter][channel][area]. */
#include "matrix.h"

/* One group as a layer and a call of its own. `layer` points to `weight` and `bias`. */
typedef struct {
    Layer layer;
    Parameter weight, bias;
    Call call;
} Group;

/* The shape of one group's channels. Its pointers only say whether it has values and a gradient. */
static Tensor narrow_tensor(Tensor t, Index groups) {
    t.channels /= groups;
    t.pixel = round_up(t.channels, LANES);
    t.example = count_floats(&t);
    return t;
}

static Layer narrow_layer(Layer layer) {
    layer.x = narrow_tensor(layer.x, layer.groups);
    layer.y = narrow_tensor(layer.y, layer.groups);
    return layer;
}

static Parameter select_part(Parameter p, Index number, Index groups) {
    p.size /= groups;
    p.offset += number * p.size;
    p.column += number * p.size;
    return p;
}

/* The copies of x and y. In the backward pass, y's holds dy, and one more holds dx. */
static Index count_copied_floats(const Layer *part) {
    return spread(part->planned_batch * (2 * part->x.example + part->y.example));
}

Index grouped_scratch_size(const Layer *layer) {
    const Layer part = narrow_layer(*layer);
    return count_copied_floats(&part) + convolution_scratch_size(&part);
}

static void open_group(Group *group, const Call *call, const Layer *layer, Index number) {
    Layer *part = &group->layer;
    *part = narrow_layer(*layer);
    Index x_size = part->planned_batch * part->x.example;
    part->x.values = call->scratch;
    part->y.values = call->scratch + 2 * x_size;
    if (part->x.gradient) part->x.gradient = call->scratch + x_size;
    if (part->y.gradient) part->y.gradient = part->y.values;
    group->weight = select_part(*layer->weight, number, layer->groups);
    part->weight = &group->weight;
    if (layer->bias) {
        group->bias = select_part(*layer->bias, number, layer->groups);
        part->bias = &group->bias;
    }
    group->call = *call;
    group->call.scratch += count_copied_floats(part);
    /* Subnormal leftovers in the padding would be slow. */
    if (number == 0) clear(call->scratch, count_copied_floats(part));
}

void grouped_forward(const Call *call, const Layer *layer) {
    const Tensor *x = &layer->x, *y = &layer->y;
    FOR (g, layer->groups) {
        Group group;
        open_group(&group, call, layer, g);
        const Tensor *x_part = &group.layer.x, *y_part = &group.layer.y;
        copy_channels(call->batch, x_part->channels, x, x->values + g * x_part->channels, x_part, x_part->values);
        convolution_forward(&group.call, &group.layer);
        copy_channels(call->batch, y_part->channels, y_part, y_part->values, y, y->values + g * y_part->channels);
    }
}

void grouped_backward(const Call *call, const Layer *layer) {
    const Tensor *x = &layer->x, *y = &layer->y;
    FOR (n, call->batch) undo_relu(layer, n);
    FOR (g, layer->groups) {
        Group group;
        open_group(&group, call, layer, g);
        group.layer.has_relu = false;
        const Tensor *x_part = &group.layer.x, *y_part = &group.layer.y;
        Index in = x_part->channels, out = y_part->channels;
        copy_channels(call->batch, in, x, x->values + g * in, x_part, x_part->values);
        copy_channels(call->batch, out, y, y->gradient + g * out, y_part, y_part->gradient);
        convolution_backward(&group.call, &group.layer);
        if (x->gradient) copy_channels(call->batch, in, x_part, x_part->gradient, x, x->gradient + g * in);
    }
}
