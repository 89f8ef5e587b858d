/* Tells whether this is the build in plain C, which `client.kernel: auto` avoids because it is far slower. */
#include "network.h"

#if defined(FEDSIM_PORTABLE) || !(defined(__AVX2__) || defined(__aarch64__))
EXPORT int fedsim_is_portable(void) { return 1; }
#else
EXPORT int fedsim_is_portable(void) { return 0; }
#endif
