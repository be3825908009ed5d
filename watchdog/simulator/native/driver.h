/* Declarations shared by the source files of the driver library. */
#ifndef ELASTIC_SIMULATOR_DRIVER_H
#define ELASTIC_SIMULATOR_DRIVER_H

#include <stdbool.h>

#include "nvml.h"
#include "state.h"

/* A handle points into a static table with one entry per slot, so it stays valid when NVML is initialized again. */
struct nvmlDevice_st {
    uint32_t slot;
    uint32_t generation; /* at nvmlInit */
    uint32_t index;
    bool present; /* at nvmlInit */
};

/* Returns NULL unless NVML is initialized. A mapping is never unmapped, because a hanging call may still use it. */
struct sim_map *driver_map(void);

nvmlDevice_t driver_device(uint32_t slot);

enum { DRIVER_AFTER_RESET_REQUIRED = 1 << 31 }; /* the call succeeds even while a reset is required */

/* Starts a call with a handle: applies the GPU's faults and copies its record. `needs` has the SIM_NO_* bits of the
 * features that the call requires, and DRIVER_* flags. */
nvmlReturn_t driver_enter(nvmlDevice_t device, uint32_t needs, struct sim_gpu *gpu);

nvmlReturn_t driver_copy_string(const char *text, char *buffer, unsigned int length);

/* Returns one error counter of a link, or its sum over all links if `link` is out of range. */
unsigned long long driver_nvlink_errors(const struct sim_gpu *gpu, unsigned int link, unsigned int counter);

#endif
