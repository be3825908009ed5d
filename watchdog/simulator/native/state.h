/* The state of the simulated GPUs: one file, which all its users map.
 *
 * The file is exactly one struct sim_state (version SIM_LAYOUT, little endian, natural alignment).
 *
 * Writers hold an exclusive flock, which the kernel releases if they die. Each GPU's record has a seqlock: its sequence
 * number is odd during a write, and readers retry if it changed while they copied. A reader takes the flock only if the
 * number stays odd for long, because the writer died; the next write repairs the record. Events go into a ring that
 * overwrites the oldest, and an entry's number is 0 while it is written. Every change ends by incrementing `changes`,
 * the futex on which all waiters sleep.
 *
 * The driver's response to each fault:
 *   lost, or flapping and in a lost half-period   NVML_ERROR_GPU_IS_LOST from every call with its handle; nvmlInit
 *                                                 skips the GPU, so later indices shift down
 *   lost == SIM_LOST_LISTED                       the same, but nvmlInit counts it; NVML_ERROR_UNKNOWN from its handle
 *                                                 lookups, and from UUID searches that pass it
 *   generation changed since nvmlInit (replaced)  NVML_ERROR_GPU_IS_LOST until NVML is initialized again
 *   hang                                          calls with its handle, its handle lookups and UUID searches that pass
 *                                                 it block until it is healed or replaced; nvmlEventSetWait does not
 *   latency_ms                                    the same calls sleep first
 *   reset_required                                NVML_ERROR_RESET_REQUIRED, except for the identity (index, UUID,
 *                                                 name, PCI, minor number) and the recovery action (field 230)
 *   error                                         that nvmlReturn_t, except for the identity
 *   unsupported                                   NVML_ERROR_NOT_SUPPORTED, per value in nvmlDeviceGetFieldValues
 * Faults apply in this order: latency, hang, lost, reset required, error, not supported.
 */
#ifndef ELASTIC_SIMULATOR_STATE_H
#define ELASTIC_SIMULATOR_STATE_H

#include <stdbool.h>
#include <stdint.h>

#define SIM_MAGIC UINT64_C(0x314d49534c4d564e) /* "NVMLSIM1" */
#define SIM_LAYOUT 2
#define SIM_MAX_GPUS 72
#define SIM_NVLINKS 18
#define SIM_PCIE_LANES 16
#define SIM_NVLINK_COUNTERS 5 /* as nvmlNvLinkErrorCounter_t: replay, recovery, CRC flit, CRC data, ECC data */
#define SIM_EVENT_SLOTS 1024
#define SIM_LOST_LISTED 2 /* a value of `lost` */

enum {
    SIM_NO_ECC = 1 << 0,
    SIM_NO_REMAPPED_ROWS = 1 << 1,
    SIM_NO_RECOVERY_ACTION = 1 << 2,
    SIM_NO_NVLINK = 1 << 3,
    SIM_NO_FABRIC = 1 << 4,
    SIM_NO_PCIE_REPLAY = 1 << 5,
    SIM_NO_CLOCK_REASONS = 1 << 6,
    SIM_NO_TEMPERATURE = 1 << 7,
    SIM_NO_EVENTS = 1 << 8,
    SIM_NO_NEW_EVENTS = 1 << 9, /* GPU unavailable, recovery action */
    SIM_NO_NVLINK_SUMS = 1 << 10,   /* NVLink error counts summed over all links */
    SIM_NO_NVLINK_ERRORS = 1 << 11, /* NVLink error counts other than recoveries, which Blackwell lacks */
    SIM_NO_NVSWITCH = 1 << 12,      /* the NVLinks lead to another GPU, SIM_PEER */
};

/* The other GPU of a bridged pair. The links are down while it is lost. */
#define SIM_PEER(slot) ((slot) ^ 1u)

struct sim_gpu {
    char uuid[48]; /* this and `name` are NUL-terminated */
    char name[64];
    uint32_t generation; /* incremented when the GPU in this slot is replaced */
    uint32_t spare;      /* initially without a rank; for display only */
    uint32_t lost;
    uint32_t reset_required;
    uint32_t hang;
    uint32_t latency_ms;
    uint64_t flap_start_ns;  /* CLOCK_MONOTONIC */
    uint64_t flap_period_ns; /* 0: does not flap */
    uint64_t unsupported;    /* SIM_NO_* */
    uint64_t clock_reasons;  /* nvmlClocksEventReason* */
    uint64_t memory_total;   /* bytes */
    uint64_t memory_used;
    uint64_t ecc[2][2]; /* [corrected, uncorrected][volatile, aggregate] */
    uint32_t temperature_c;
    uint32_t power_mw;
    uint32_t utilization_percent;
    uint32_t recovery_action; /* NVML_GPU_RECOVERY_ACTION_* */
    uint32_t remapped_corrected;
    uint32_t remapped_uncorrected;
    uint32_t remap_pending;
    uint32_t remap_failure;
    uint32_t pcie_replays;
    uint32_t nvlinks;
    uint64_t nvlinks_up; /* one bit per link */
    uint64_t nvlink_errors[SIM_NVLINKS][SIM_NVLINK_COUNTERS];
    uint32_t fabric_state;  /* NVML_GPU_FABRIC_STATE_* */
    uint32_t fabric_status; /* nvmlReturn_t */
    uint32_t fabric_clique;
    uint32_t fabric_health;  /* NVML_GPU_FABRIC_HEALTH_MASK_* */
    uint32_t fabric_summary; /* NVML_GPU_FABRIC_HEALTH_SUMMARY_* */
    uint32_t error;          /* nvmlReturn_t, 0 for none */
    uint32_t process;        /* pid of a compute process, 0 for none */
    uint32_t pcie_width;     /* lanes, of SIM_PCIE_LANES */
    uint8_t fabric_cluster[16];
};

struct sim_slot {
    uint32_t sequence; /* odd: being written */
    uint32_t reserved;
    struct sim_gpu gpu;
};

struct sim_event {
    uint64_t number; /* from 1; 0: being written, or never written */
    uint32_t gpu;    /* index in `slots` */
    uint32_t generation;
    uint64_t type; /* one nvmlEventType* bit */
    uint64_t data;
};

struct sim_state {
    uint64_t magic; /* SIM_MAGIC */
    uint32_t layout;
    uint32_t size; /* sizeof(struct sim_state) */
    uint32_t gpus;
    uint32_t changes; /* futex */
    uint64_t events;  /* number of the latest event */
    struct sim_slot slots[SIM_MAX_GPUS];
    struct sim_event ring[SIM_EVENT_SLOTS];
};

/* One mapping of a state file. */
struct sim_map {
    struct sim_state *state;
    int fd;
};

/* Returns 0 or an errno: EPROTO for another layout version, EINVAL if the file is not a state file. */
int sim_attach(struct sim_map *map, const char *path, bool writable);
void sim_detach(struct sim_map *map);

/* Copies a GPU's record consistently. The caller must not hold the lock. */
void sim_read(const struct sim_map *map, uint32_t gpu, struct sim_gpu *copy);

bool sim_lost(const struct sim_gpu *gpu, uint64_t now_ns);
uint64_t sim_now_ns(void);

uint32_t sim_changes(const struct sim_map *map);

/* Sleeps until `changes` differs from `seen`, or until `deadline_ns` of CLOCK_MONOTONIC (UINT64_MAX: forever). */
void sim_wait(const struct sim_map *map, uint32_t seen, uint64_t deadline_ns);

#endif
