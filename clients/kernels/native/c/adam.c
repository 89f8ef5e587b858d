/* Adam's step on flat vectors [size], in two passes, rounded as in PyTorch on x86-64. adam.py checks that.
 *
 * PyTorch takes the square roots between the passes, because its own are not correctly rounded. */
#include "network.h"

/* g += decay w;  first += (1 - beta1) (g - first);  second = beta2 second + (1 - beta2) g^2 */
void fedsim_update_moments(const Adam *adam) {
    const Adam a = *adam;
    const float *restrict weights = a.weights, *restrict gradient = a.gradient;
    float *restrict first = a.first, *restrict second = a.second;
    FOR (i, a.size) {
        float g = a.decay != 0 ? fmaf(a.decay, weights[i], gradient[i]) : gradient[i];
        first[i] = fmaf(a.first_share, g - first[i], first[i]);
        second[i] = fmaf(a.second_share * g, g, a.beta2 * second[i]);
    }
}

/* w = shrinkage w - step_size first / (roots / root_correction + eps) */
void fedsim_take_adam_step(const Adam *adam) {
    const Adam a = *adam;
    const float *restrict first = a.first, *restrict roots = a.roots;
    float *restrict weights = a.weights;
    FOR (i, a.size)
        weights[i] = a.shrinkage * weights[i] - a.step_size * first[i] / (roots[i] / a.root_correction + a.eps);
}
