// The preloaded library makes a Rust process deterministic, by replacing functions of the C library. This header
// declares what its files share.
//
// Invariant: one thread runs at a time, until it blocks, so the library's state needs no lock. Threads must wait for
// each other through futexes, as std and parking_lot do. Waiting on a pipe or a pthread mutex would hang the process.

#pragma once
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdbool.h>
#include <stdint.h>
#include <time.h>

// The C library's version of a function that this library replaces. Each use looks it up once.
#define REAL(function)                                                                                                 \
    ({                                                                                                                 \
        static __typeof__(&function) real;                                                                             \
        if (!real) real = (__typeof__(&function))dlsym(RTLD_NEXT, #function);                                          \
        real;                                                                                                          \
    })

// Times are in nanoseconds.
#define MICROSECOND INT64_C(1000)
#define MILLISECOND INT64_C(1000000)
#define SECOND INT64_C(1000000000)
#define NEVER INT64_MAX

// Machines are numbered below this limit. Machine 0 is the test itself, which has no faults.
#define MACHINES 1024

#pragma GCC visibility push(hidden)

// library.c

// Prints the message and ends the simulation.
_Noreturn void fail(const char *message);

// Returns a number below `limit` that follows from the seed.
uint64_t random_below(uint64_t limit);

// clocks.c

// Returns the true time since the start of the simulation.
int64_t true_time(void);

// Moves the true time forward. Only the scheduler calls it.
void advance_true_time(int64_t time);

// Returns the monotonic time at which a clock of the machine shows `time`.
int64_t absolute_deadline(int machine, clockid_t clock, const struct timespec *time);

// Returns the machine's monotonic time after `time` has passed on its clock.
int64_t relative_deadline(int machine, const struct timespec *time);

// Returns the first true time, from now on, at which the machine's monotonic clock has reached `deadline`.
int64_t true_deadline(int machine, int64_t deadline);

// Changes the rate of both clocks. The caller must then call `reschedule_timeouts`.
void set_clock_drift(int machine, int64_t parts_per_million);

void step_wall_clock(int machine, int64_t step);

// threads.c

void initialize_threads(void);

// Returns the machine of the calling thread.
int current_machine(void);

// Moves the calling thread to a machine. The threads that it creates start there.
void enter_machine(int machine);

// Blocks the calling thread for a true time. Never returns if its process ends meanwhile.
void sleep_for(int64_t time);

// Blocks the thread that controls the world until a true time.
void await_alarm(int64_t time);

// Makes `await_alarm` return at this true time at the latest.
void advance_alarm(int64_t time);

// Stops the machine's threads for good.
void end_threads(int machine);

void set_paused(int machine, bool is_paused);

// Adapts the timeouts of the machine's threads to a new rate of its clock.
void reschedule_timeouts(int machine);

// The system call of this name.
long futex(const uint32_t *word, int operation, uint32_t value, const struct timespec *timeout);

// disk.c

// Closes the files of the machine's process, none of whose threads will run again.
void disk_end_process(int machine);

// Loses or tears the machine's unflushed writes. No process is running on the machine.
void disk_lose_power(int machine);

// Sets the machine's faults, which outlast its processes.
void disk_set_faults(int machine, int64_t flush_latency, int errors_per_mille, bool fails_reads, bool is_full);

// These return true if any disk has failed a read so far, or this machine's disk a write or a flush.
bool disk_has_failed_reads(void);
bool disk_has_failed_writes(int machine);

#pragma GCC visibility pop
