// The true time, and each machine's monotonic and wall clock. CPU time stands still.
//
// Invariant: monotonic clocks start equal and differ only by their drift. The nodes share the process's statics, some
// of which hold an `Instant`, so a large offset would cause waits that no real node has.

#include "machine.h"

// What all clocks show at the start: 2030-01-01.
#define START (1893456000 * SECOND)

#define MILLION 1000000

struct clock {
    int64_t changed_at; // The true time of the last change of `drift`.
    int64_t lead;       // How far the monotonic clock was ahead of the true time then.
    int64_t drift;      // In parts per million.
    int64_t steps;      // How far the wall clock is ahead of the monotonic clock.
};

static struct clock clocks[MACHINES];
static int64_t now;

int64_t true_time(void) { return now; }

void advance_true_time(int64_t time) {
    if (time > now) now = time;
}

static int64_t monotonic_time(int machine) {
    const struct clock *clock = &clocks[machine];
    int64_t passed = (__int128)(now - clock->changed_at) * (MILLION + clock->drift) / MILLION;
    return START + clock->changed_at + clock->lead + passed;
}

// Returns how far a clock is ahead of the machine's monotonic clock.
static int64_t offset_of(int machine, clockid_t clock) {
    return clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE ? clocks[machine].steps : 0;
}

// Adds a time to `base`. A missing or huge one never passes.
static int64_t add(int64_t base, const struct timespec *time) {
    if (!time) return NEVER;
    __int128 sum = base + (__int128)time->tv_sec * SECOND + time->tv_nsec;
    return sum < NEVER ? sum : NEVER;
}

int64_t absolute_deadline(int machine, clockid_t clock, const struct timespec *time) {
    return add(-offset_of(machine, clock), time);
}

int64_t relative_deadline(int machine, const struct timespec *time) { return add(monotonic_time(machine), time); }

int64_t true_deadline(int machine, int64_t deadline) {
    if (deadline == NEVER) return NEVER;
    if (deadline <= monotonic_time(machine)) return now;
    const struct clock *clock = &clocks[machine];
    __int128 to_pass = deadline - (START + clock->changed_at + clock->lead);
    int64_t rate = MILLION + clock->drift;
    // Round up, because a thread that wakes early would wait again without the time advancing.
    __int128 time = clock->changed_at + (to_pass * MILLION + rate - 1) / rate;
    return time < NEVER ? time : NEVER;
}

void set_clock_drift(int machine, int64_t parts_per_million) {
    if (parts_per_million <= -MILLION) fail("a clock must run forward");
    struct clock *clock = &clocks[machine];
    clock->lead = monotonic_time(machine) - START - now;
    clock->changed_at = now;
    clock->drift = parts_per_million;
}

void step_wall_clock(int machine, int64_t step) { clocks[machine].steps += step; }

int clock_gettime(clockid_t clock, struct timespec *time) {
    int machine = current_machine();
    bool is_cpu_time = clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    int64_t value = is_cpu_time ? 0 : monotonic_time(machine) + offset_of(machine, clock);
    *time = (struct timespec){.tv_sec = value / SECOND, .tv_nsec = value % SECOND};
    return 0;
}
