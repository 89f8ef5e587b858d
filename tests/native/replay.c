/* Repeat recorded calls of the library, for builds that Python cannot load. test_builds.py describes the format.
 * Each array gets an allocation of its exact size, so that a sanitizer sees any access beyond it. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

typedef void Function(void *call);
Function fedsim_forward, fedsim_backward, fedsim_differentiate, fedsim_descend, fedsim_train, fedsim_train_clients;
int fedsim_choose_vectors(int wants_wide);
const char *fedsim_name_vectors(void);

enum { MAX_BLOCKS = 1024 };

static size_t read_number(void) {
    uint64_t number;
    if (fread(&number, sizeof number, 1, stdin) != 1) exit(1);
    return number;
}

/* With an argument, use wide vectors if the build and the processor have them. */
int main(int argc, __attribute__((unused)) char **argv) {
    Function *const functions[] = {fedsim_forward, fedsim_backward, fedsim_differentiate,
                                   fedsim_descend, fedsim_train,    fedsim_train_clients};
    static char *blocks[MAX_BLOCKS];
    static size_t sizes[MAX_BLOCKS];
    if (fedsim_choose_vectors(argc > 1) || fputs(fedsim_name_vectors(), stderr) < 0) return 1;
    for (size_t calls = read_number(); calls; calls--) {
        Function *function = functions[read_number()];
        size_t count = read_number();
        if (count > MAX_BLOCKS) return 1;
        for (size_t i = 0; i < count; i++) {
            sizes[i] = read_number();
            blocks[i] = malloc(sizes[i]);
            if (!blocks[i] || fread(blocks[i], 1, sizes[i], stdin) != sizes[i]) return 1;
        }
        for (size_t pointers = read_number(); pointers; pointers--) {
            char *ends[2];
            for (int k = 0; k < 2; k++) {
                ends[k] = blocks[read_number()];
                ends[k] += read_number();
            }
            memcpy(ends[0], (void *)&ends[1], sizeof(char *));
        }
        function(blocks[0]);
        for (size_t i = 0; i < count; i++) {
            if (fwrite(blocks[i], 1, sizes[i], stdout) != sizes[i]) return 1;
            free(blocks[i]);
        }
    }
    return 0;
}
