/* The softmax p = exp(x) / sum(exp(x)) of x [batch][class], its logarithm, and the cross-entropy -log p[label].
 *
 * All gradients follow from d log p[i] / d x[j] = (i == j) - p[j]. exp and log are our own, because those of C
 * libraries differ. */
#include "network.h"

static const double LN2 = 0.6931471805599453;

/* exp x = 2^k exp(r) with |r| <= ln(2) / 2, for x <= 0 and to float32's precision. */
INLINE double exponential(double x) {
    if (!(x > -110)) return isnan(x) ? x : 0;
    int64_t k = (int64_t)(x * (1 / LN2) - 0.5);
    double r = x - (double)k * LN2, r2 = r * r, power;
    double low = (1 + r) + r2 * (1. / 2 + r * (1. / 6));
    double high = (1. / 24 + r * (1. / 120)) + r2 * (1. / 720 + r * (1. / 5040));
    uint64_t exponent = (uint64_t)(k + 1023) << 52;
    memcpy(&power, &exponent, sizeof power);
    return power * (low + r2 * r2 * high);
}

/* log x = k ln(2) + 2 artanh((m - 1) / (m + 1)) for x = 2^k m, where x is NaN, or finite and at least 1. */
static double logarithm(double x) {
    double k = 0, series = 0;
    while (x > 1.5) {
        x /= 2;
        k++;
    }
    double s = (x - 1) / (x + 1);
    UNROLL (i, 6) series = series * s * s + 1 / (double)(11 - 2 * i);
    return k * LN2 + 2 * s * series;
}

/* Write exp(z - top) and return their sum, where `top` becomes the largest z. */
static double exponentiate(const float *z, Index classes, float *powers, float *top) {
    float largest = z[0];
    FOR (c, classes) largest = z[c] > largest ? z[c] : largest;
    double sum = 0;
    FOR (c, classes) {
        powers[c] = (float)exponential(z[c] - largest);
        sum += powers[c];
    }
    *top = largest;
    return sum;
}

void softmax_forward(const Call *call, const Layer *layer) {
    FOR (n, call->batch) {
        float *y = values_of(&layer->y, n), top;
        double factor = 1 / exponentiate(values_of(&layer->x, n), layer->x.channels, y, &top);
        FOR (c, layer->x.channels) y[c] = (float)(y[c] * factor);
    }
}

/* dx = y (dy - sum(dy y)) */
void softmax_backward(const Call *call, const Layer *layer) {
    FOR (n, call->batch) {
        const float *y = values_of(&layer->y, n), *dy = gradient_of(&layer->y, n);
        double sum = 0;
        FOR (c, layer->x.channels) sum += (double)dy[c] * y[c];
        FOR (c, layer->x.channels) gradient_of(&layer->x, n)[c] = (float)(y[c] * (dy[c] - sum));
    }
}

void log_softmax_forward(const Call *call, const Layer *layer) {
    FOR (n, call->batch) {
        const float *x = values_of(&layer->x, n);
        float *y = values_of(&layer->y, n), top;
        double log_sum = logarithm(exponentiate(x, layer->x.channels, y, &top));
        FOR (c, layer->x.channels) y[c] = (float)((x[c] - top) - log_sum);
    }
}

/* dx = dy - exp(y) sum(dy) */
void log_softmax_backward(const Call *call, const Layer *layer) {
    FOR (n, call->batch) {
        const float *y = values_of(&layer->y, n), *dy = gradient_of(&layer->y, n);
        double sum = 0;
        FOR (c, layer->x.channels) sum += dy[c];
        FOR (c, layer->x.channels) gradient_of(&layer->x, n)[c] = (float)(dy[c] - exponential(y[c]) * sum);
    }
}

/* Return the sum of the examples' losses times `loss_scale`, and write its gradient, (p - one_hot(label)) `loss_scale`.
 */
double cross_entropy(const Call *call, const Tensor *logits) {
    const Examples *examples = &call->examples;
    double loss = 0;
    FOR (n, call->batch) {
        Index label = examples->labels[examples->rows ? examples->rows[call->first + n] : call->first + n];
        const float *z = values_of(logits, n);
        float *dz = gradient_of(logits, n), top;
        double sum = exponentiate(z, logits->channels, dz, &top), factor = call->loss_scale / sum;
        loss += logarithm(sum) - (z[label] - top);
        double own = dz[label] - sum;
        FOR (c, logits->channels) dz[c] = (float)(dz[c] * factor);
        dz[label] = (float)(own * factor);
    }
    return loss * call->loss_scale;
}
