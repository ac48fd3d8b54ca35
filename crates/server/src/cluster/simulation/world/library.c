// Starts the library, serves the commands of `library.rs`, and hides what differs between two runs: random bytes follow
// from ATOLL_SIM_CHILD_SEED, and the process cannot observe its ID or the real processors.

#include "machine.h"

#include <limits.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <unistd.h>

// The number of the system call that carries commands. Linux has none with this number.
#define SYS_command 0xA7011

// A simulation fails if its time advances by less than `MIN_PROGRESS` in this much CPU time.
#define WATCHDOG_SECONDS 40
#define MIN_PROGRESS (10 * MILLISECOND)

// In the order of `Command` in `library.rs`.
enum command {
    TRUE_TIME,
    CURRENT_MACHINE,
    AWAIT_ALARM,
    ADVANCE_ALARM,
    ENTER_MACHINE,
    END_PROCESS,
    LOSE_POWER,
    SET_PAUSED,
    SET_CLOCK_DRIFT,
    STEP_WALL_CLOCK,
    SET_DISK_FAULTS,
    HAS_FAILED_READS,
    HAS_FAILED_WRITES,
};

static uint64_t random_state;

void fail(const char *message) {
    dprintf(STDERR_FILENO, "simulation failed: on machine %d: %s\n", current_machine(), message);
    _exit(1);
}

// SplitMix64, like `atoll_sim::Rng`.
static uint64_t random_bits(void) {
    uint64_t bits = random_state += UINT64_C(0x9E3779B97F4A7C15);
    bits = (bits ^ bits >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    bits = (bits ^ bits >> 27) * UINT64_C(0x94D049BB133111EB);
    return bits ^ bits >> 31;
}

uint64_t random_below(uint64_t limit) { return random_bits() % limit; }

// It seeds std's hash tables, every version of `rand`, and the order in which `select!` polls.
ssize_t getrandom(void *buffer, size_t length, unsigned flags) {
    for (size_t i = 0; i < length; i++) ((unsigned char *)buffer)[i] = random_bits();
    return length;
}

// Some IDs are hashes of the process ID. No real process has this one.
pid_t getpid(void) { return INT_MAX; }

int sched_getaffinity(pid_t process, size_t size, cpu_set_t *processors) {
    CPU_ZERO_S(size, processors);
    CPU_SET_S(0, size, processors);
    CPU_SET_S(1, size, processors);
    return 0;
}

static long run_command(enum command command, long machine, const long *args) {
    if (machine < 0 || machine >= MACHINES) fail("no such machine");
    switch (command) {
    case TRUE_TIME:
        return true_time();
    case CURRENT_MACHINE:
        return current_machine();
    case AWAIT_ALARM:
        await_alarm(args[0]);
        return 0;
    case ADVANCE_ALARM:
        advance_alarm(args[0]);
        return 0;
    case ENTER_MACHINE:
        enter_machine(machine);
        return 0;
    case END_PROCESS:
        disk_end_process(machine);
        end_threads(machine);
        return 0;
    case LOSE_POWER:
        disk_lose_power(machine);
        return 0;
    case SET_PAUSED:
        set_paused(machine, args[0]);
        return 0;
    case SET_CLOCK_DRIFT:
        set_clock_drift(machine, args[0]);
        reschedule_timeouts(machine);
        return 0;
    case STEP_WALL_CLOCK:
        step_wall_clock(machine, args[0] * MICROSECOND);
        return 0;
    case SET_DISK_FAULTS:
        disk_set_faults(machine, args[0], args[1], args[2], args[3]);
        return 0;
    case HAS_FAILED_READS:
        return disk_has_failed_reads();
    case HAS_FAILED_WRITES:
        return disk_has_failed_writes(machine);
    }
    fail("unknown command");
}

long syscall(long number, ...) {
    long args[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
    va_end(list);
    if (number == SYS_command) return run_command(args[0], args[1], &args[2]);
    if (number == SYS_futex) return futex((void *)args[0], args[1], args[2], (void *)args[3]);
    if (number == SYS_getrandom) return getrandom((void *)args[0], args[1], args[2]);
    return REAL(syscall)(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}

static void check_progress(int signal) {
    static int64_t previous;
    if (true_time() - previous < MIN_PROGRESS) fail("a thread or task spins without blocking, so time stands still");
    previous = true_time();
}

// The watchdog counts CPU time, so that a busy host does not fail the run.
static void start_watchdog(void) {
    struct sigaction action = {.sa_handler = check_progress, .sa_flags = SA_RESTART};
    sigaction(SIGPROF, &action, NULL);
    struct timeval period = {.tv_sec = WATCHDOG_SECONDS};
    setitimer(ITIMER_PROF, &(struct itimerval){.it_interval = period, .it_value = period}, NULL);
}

__attribute__((constructor)) static void initialize(int argc, char **argv) {
    // Restart without address randomization, because DataFusion's hash tables are seeded with addresses. This is only
    // a precaution, which containers may forbid.
    int persona = personality(ADDR_NO_RANDOMIZE);
    if (persona != -1 && !(persona & ADDR_NO_RANDOMIZE)) execv(argv[0], argv);

    const char *seed = getenv("ATOLL_SIM_CHILD_SEED");
    if (!seed) fail("ATOLL_SIM_CHILD_SEED is not set");
    // The scenario's generators start from the seed itself, and must not draw the same numbers.
    random_state = strtoull(seed, NULL, 10);
    random_state = random_bits();
    initialize_threads();
    start_watchdog();
    // The simulation ends with the test that has started it.
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    // Programs that this process starts are not simulated.
    unsetenv("LD_PRELOAD");
}
