/* What Python passes to the library; structs.py mirrors it. Python owns all memory, and has checked shapes, tokens and
 * labels.
 *
 * The library has no state. Each sum has an order that depends only on the shapes. The lanes that pad the channels may
 * hold anything, and never reach a result. */
#pragma once

#include "vector.h"

#define EXPORT __attribute__((visibility("default")))

/* A batch as [example][row][column][channel]. A flat tensor is one pixel, and a sequence has one for each step. */
typedef struct {
    float *values;
    float *gradient; /* Null if nothing before it trains. */
    float *total;    /* If the tensor has several readers, the sum to which this reader's gradient is added. */
    Index height, width, channels;
    Index pixel, example; /* Strides. `pixel` is a multiple of LANES, except in a convolution's first images. */
} Tensor;

/* One tensor of the flat parameter vector, in PyTorch's order. */
typedef struct {
    Index offset, size;
    Index column; /* Its place in a row of per-example gradients. */
    Index is_frozen;
    Index is_private; /* No proximal term applies. */
} Parameter;

typedef enum {
    DENSE,
    CONVOLUTION,
    MAX_POOL,
    AVERAGE_POOL,
    NORM,
    SUM,
    TANH,
    DROPOUT,
    TO_IMAGE,
    TO_FLAT,
    PAD_CHANNELS,
    LOG_SOFTMAX,
    POINTWISE,
    DEPTHWISE,
    GROUPED,
    SIGMOID,
    SOFTMAX,
    SCALE_CHANNELS,
    CONCATENATE,
    EMBEDDING,
    LSTM,
    GRU,
    SELECT_STEP
} Kind;
typedef enum { DIRECT, WINOGRAD_ROWS, WINOGRAD } Algorithm;

typedef struct {
    Index height, width, row_stride, column_stride, top, left;
} Window;

typedef struct {
    Index kind;
    Tensor x, other, y;             /* A sum, a scaling and a concatenation have an `other` input. */
    const Parameter *weight, *bias; /* Either may be null. */
    float *saved;                   /* Pooling winners, moments, a dropout mask, gates, or a frozen embedding. */
    Index has_relu;                 /* A ReLU follows. */
    Index has_ceiling;              /* That ReLU is a ReLU6. Only a sum or a normalization can have one. */
    Window window;
    Index groups; /* Of channels, in a grouped convolution or a group normalization. */

    /* Convolution */
    Index algorithm;
    Index has_pool;      /* 2x2 max pooling follows. */
    Index skips_losers;  /* The weights' gradient visits only the winners of that pooling. */
    Index planned_batch; /* Scratch memory is laid out for this many examples. */

    /* Normalization */
    Index statistics;     /* The offset of the running means, variances and count, or -1. */
    Index smallest_batch; /* Smaller batches are normalized with the running statistics. */
    double eps, momentum; /* A negative momentum means a cumulative average. */

    Index counts_padding; /* Average pooling */
    Index drops_channels; /* Dropout */
    Index first_channel;  /* Padding of channels */

    /* Sequences */
    const Parameter *state_weight, *state_bias; /* A recurrent layer applies these to its state. */
    Index is_reversed;                          /* It starts at the last step. */
    Index is_by_steps;               /* A flat tensor or a dropout mask is [step][channel], not [channel][pixel]. */
    Index vocabulary, padding_token; /* The latter may be -1. */
    Index step;                      /* The one to select. */
} Layer;

/* g += decay w + shift + pull (w - start);  velocity = momentum velocity + g;  w -= rate velocity.
 * The vectors are flat. A null one leaves its term out. With a positive `clip_norm`, the first of these becomes
 * g += shift + shift_decay w + pull (w - start);  g *= min(1, clip_norm / (|g| + 1e-6));  g += decay w.
 * With a `target`, which excludes clipping, the new w goes there instead, less `origin`. */
typedef struct {
    float *velocity, *target;
    const float *shift, *start, *origin;
    float rate, momentum, decay, pull, clip_norm, shift_decay;
} Sgd;

/* adam.c has the equations. `roots` are those of `second`. */
typedef struct {
    float *weights;
    const float *gradient;
    float *first, *second;
    const float *roots;
    Index size;
    float decay, first_share, second_share, beta2, shrinkage, step_size, root_correction, eps;
} Adam;

/* A dataset, as [example][channel][row][column], and the examples to read from it. */
typedef struct {
    const void *x;
    const int64_t *labels;
    const int64_t *rows;         /* Null for consecutive examples. */
    Index has_bytes, has_tokens; /* x is uint8 or int64 instead of float. */
    Index labeled_steps; /* If positive, each example has so many labels, of which negative ones do not count. */
    double divisor;
    const float *mean, *deviation; /* [feature], or null */
    Index height, width, augmentations;
    const int64_t *moves; /* [example to read][augmentation][down, right, mirrors] */
    const float *fills;   /* [augmentation][channel] */
} Examples;

/* Clients that train in turn. Each array has a row of `size` floats for each client, and a stride of 0 shares one. */
typedef struct {
    const float *models, *shifts; /* `shifts` and `velocities` may be null. */
    float *velocities, *updates;
    double *losses; /* [client], the sum over the steps */
    Index count, size, model_stride, shift_stride, velocity_stride, has_pull;
} Clients;

/* What the backward pass does with the parameters' gradients. */
typedef enum { STORE, ACCUMULATE, DESCEND, PER_EXAMPLE } Mode;

typedef struct {
    const Layer *layers;
    const Parameter *parameters;
    Index num_layers, num_parameters;
    Tensor input;
    Index loads_images; /* Only a first layer TO_IMAGE reads the input, so loading does its work, within the cache. */
    float *scratch;

    Examples examples;
    Index first, batch; /* The range of the examples to read. */
    float *weights, *statistics;

    Index mode;
    float *gradient;
    Sgd sgd;
    double loss_scale; /* The weight of each label's loss. */
    double loss;       /* The result. */

    /* Per-example gradients: [example][row_size]. A dense layer's weight keeps only its output's gradient there. */
    float *rows;
    Index row_size;
    double bound;

    /* Several steps: step k reads sizes[k] examples from first + k * stride. */
    Index steps, stride;
    const int64_t *sizes;
    const double *rates;
    const float *initial; /* If given, the first step reads these weights, which saves copying them. */
    const float *origin;  /* If given, the last step subtracts these weights, and so leaves the update. */

    /* Several clients: the examples and `sizes` are [client][step], with a size of 0 after a client's last step. */
    Clients clients;
} Call;

/* The batches of some clients in a round. `low` and `high` are the halves of the round's key. */
typedef struct {
    uint64_t low, high;
    Index num_clients, steps, width; /* The most steps and the largest batch of any client. */
    Index epochs, drops_last;        /* With 0 epochs, each client takes all steps. */
    const int64_t *clients, *counts;
    int64_t *positions, *sizes; /* [client][step][width] and [client][step] */
    int64_t *scratch;           /* Three times the largest count. */
} Draw;

/* The entry points, in network.c, clients.c, batches.c, adam.c and sums.c. */
typedef void Entry(Call *call);
EXPORT Entry fedsim_forward, fedsim_backward, fedsim_differentiate, fedsim_descend, fedsim_train, fedsim_train_clients;
EXPORT Index fedsim_scratch_size(const Call *call);
EXPORT void fedsim_draw_batches(const Draw *draw);
EXPORT int fedsim_is_supported(void);
EXPORT int fedsim_is_portable(void);
EXPORT void fedsim_update_moments(const Adam *adam);
EXPORT void fedsim_take_adam_step(const Adam *adam);
EXPORT double fedsim_sum_squares(const float *x, Index count);
EXPORT void fedsim_multiply_rows(double *results, const float *x, const float *y, Index count, Index size);
EXPORT void fedsim_multiply_and_square(double *results, const float *x, const float *y, Index count, Index size);

typedef struct {
    const float *updates;  /* (count, size) */
    const double *squares; /* (count): the updates' squared norms */
    const float *stored;   /* (num_stored, size) */
    const Index *owners;   /* (num_stored): the clients with a stored update, ascending */
    Index count, num_stored, size;
} LaneRows;

typedef struct {
    double *total; /* (size), or one number if it is squared */
    Index is_new, has_stale, is_squared;
} LaneSum;

EXPORT void fedsim_add_lane(const LaneRows *lane, const LaneSum *sums, Index num_sums, const double *weights);
EXPORT void fedsim_add_rows(double *to, const double *from, const double *w, const float *rows, Index count,
                            Index size);
EXPORT void fedsim_sum_rows(double *to, const double *from, const double *onto, const double *w,
                            const float *const *rows, Index count, Index size);
EXPORT void fedsim_weighted_sums(double *sums, const double *weights, const float *const *rows, Index num_sums,
                                 Index num_rows, Index size);

INLINE Index count_pixels(const Tensor *t) { return t->height * t->width; }
INLINE Index count_floats(const Tensor *t) { return count_pixels(t) * t->pixel; }
INLINE float *values_of(const Tensor *t, Index n) { return t->values + n * t->example; }
INLINE float *gradient_of(const Tensor *t, Index n) { return t->gradient + n * t->example; }
/* The distance between all consecutive pixels of a batch. */
INLINE Index get_pixel_distance(const Tensor *t) { return count_pixels(t) == 1 ? t->example : t->pixel; }
/* So many examples share a gradient of the parameters. */
INLINE Index count_summed_examples(const Call *call) { return call->mode == PER_EXAMPLE ? 1 : call->batch; }
INLINE bool trains(const Parameter *p) { return p && !p->is_frozen; }

INLINE Index find_row(const Examples *examples, Index number) {
    return examples->rows ? examples->rows[number] : number;
}

/* Some entries of a bias or a scale, which is `absent` everywhere if the layer has none. */
INLINE Vec load_parameter(const Call *call, const Parameter *p, Index first, float absent) {
    return p ? load_some(call->weights + p->offset + first, p->size - first) : splat(absent);
}

#define RELU6_CEILING 6.F

INLINE Vec apply_ceiling(Vec y) { return choose(above(y, splat(RELU6_CEILING)), splat(RELU6_CEILING), y); }
INLINE Vec ceiling_gradient(Vec y, Vec dy) { return unless(at_most(splat(RELU6_CEILING), y), dy); }

typedef void Pass(const Call *call, const Layer *layer);
Pass dense_forward, dense_backward;
Pass convolution_forward, convolution_backward;
Pass pointwise_forward, pointwise_backward, depthwise_forward, depthwise_backward, grouped_forward, grouped_backward;
Pass max_pool_forward, max_pool_backward, average_pool_forward, average_pool_backward;
Pass norm_forward, norm_backward;
Pass sum_forward, sum_backward, tanh_forward, tanh_backward, dropout_forward, dropout_backward;
Pass sigmoid_forward, sigmoid_backward, scale_channels_forward, scale_channels_backward;
Pass concatenate_forward, concatenate_backward;
Pass reorder_forward, reorder_backward, pad_channels_forward, pad_channels_backward;
Pass softmax_forward, softmax_backward, log_softmax_forward, log_softmax_backward;
Pass embedding_forward, embedding_backward, recurrent_forward, recurrent_backward;
Pass select_step_forward, select_step_backward;

typedef Index ScratchSize(const Layer *layer);
ScratchSize dense_scratch_size, convolution_scratch_size, norm_scratch_size, dropout_scratch_size;
ScratchSize pointwise_scratch_size, depthwise_scratch_size, grouped_scratch_size;
ScratchSize embedding_scratch_size, recurrent_scratch_size;

void load_examples(const Call *call);
void to_image(const Layer *layer, const Tensor *shape, const float *flat, float *image);
void to_steps(const Tensor *shape, const float *flat, float *steps);
void add_bias_and_apply_relu(const Call *call, const Layer *layer, float *y, Index pixels);
void undo_relu(const Layer *layer, Index n);
void undo_relu_and_sum_bias(const Layer *layer, Index n, float *dbias);
void copy_channels(Index batch, Index channels, const Tensor *source, const float *from, const Tensor *target,
                   float *to);
Index count_labels(const Call *call);
double cross_entropy(const Call *call, const Tensor *logits);
void dense_add_gradient(const Call *call, const Layer *layer, const float *dy, Index dy_row);
void add_clipped_gradients(const Call *call);
void take_clipped_step(const Call *call);

/* Use `count` entries of a parameter's gradient, from entry `first`, as the mode says. `n` is for PER_EXAMPLE. */
void deliver_part(const Call *call, const Parameter *p, Index n, const float *gradient, Index first, Index count);

INLINE void deliver(const Call *call, const Parameter *p, Index n, const float *gradient) {
    if (trains(p)) deliver_part(call, p, n, gradient, 0, p->size);
}
