#pragma once

#include "network.h"

/* Add to y the dot products of each unit's weights with the examples from `first` to `end`, over `length` inputs. */
void dense_add_dots(const Layer *layer, const float *weights, Index first, Index end, Index from, Index length);
