// The scheduler. A thread runs until it blocks, and the seed chooses the next among the runnable ones. If there is
// none, the time jumps to the earliest deadline.
//
// Invariant: a machine is killed or paused only while each of its threads waits of its own accord. A preempted thread
// may hold a lock that all machines share, so the controller does not run until that thread has continued.

#include "machine.h"

#include <errno.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

// How late a timeout may expire, as in Linux.
#define TIMER_SLACK (50 * MICROSECOND)

// How long a thread that has been woken may wait for a processor.
#define MAX_WAKE_DELAY (500 * MICROSECOND)

// The limit of `disorder`.
#define MAX_DISORDER 200

struct thread {
    struct thread *next;
    int machine;
    int64_t runnable_at; // A true time. In the future while the thread is blocked.
    int64_t timeout;     // The monotonic time from which `runnable_at` is derived, or NEVER.
    const void *awaited; // The futex or thread that it waits for, if any.
    sem_t turn;          // Posted when the thread may run.
    pthread_t id;
    void *(*start)(void *);
    void *argument;
    int destructor_rounds;
};

static struct thread main_thread = {.timeout = NEVER};
static struct thread *threads = &main_thread;
static struct thread *running = &main_thread;
static struct thread *controller; // The thread in `await_alarm`, if any.
static int preempted_threads;
static bool paused[MACHINES];
static pthread_key_t exit_key;
static pid_t real_process;
static pid_t exiting_thread; // A thread that has given up its last turn, but may still be in the C library.

// How many of 1,000 wake-ups preempt the waking thread, and how many are delayed.
static uint64_t disorder;

int current_machine(void) { return running->machine; }

void enter_machine(int machine) { running->machine = machine; }

// Returns one of the threads that can run first.
static struct thread *choose_next(void) {
    int64_t now = true_time();
    struct thread *chosen = NULL;
    int64_t earliest = NEVER;
    uint64_t ties = 0;
    for (struct thread *thread = threads; thread; thread = thread->next) {
        int64_t time = thread->runnable_at > now ? thread->runnable_at : now;
        if (time > earliest || time == NEVER || paused[thread->machine] || thread == controller) continue;
        ties = time < earliest ? 1 : ties + 1;
        earliest = time;
        if (ties == 1 || random_below(ties) == 0) chosen = thread;
    }
    if (controller && controller->runnable_at <= earliest && preempted_threads == 0) return controller;
    if (!chosen) fail("all threads are deadlocked");
    return chosen;
}

static void give_turn(struct thread *next) {
    advance_true_time(next->runnable_at);
    running = next;
    sem_post(&next->turn);
}

static void wait_for_turn(struct thread *self) {
    while (sem_wait(&self->turn) != 0) {}
    // An exiting thread frees its stack and its heap. Whether the next thread gets them must not depend on a race.
    while (exiting_thread && tgkill(real_process, exiting_thread, 0) == 0) REAL(sched_yield)();
    exiting_thread = 0;
}

static void switch_to(struct thread *next) {
    struct thread *self = running;
    give_turn(next);
    wait_for_turn(self);
}

// Blocks until `wake` is called for `awaited`, or until a true time. Returns true in the first case.
static bool block(const void *awaited, int64_t time) {
    struct thread *self = running;
    self->awaited = awaited;
    self->runnable_at = time;
    switch_to(choose_next());
    bool was_woken = self->awaited != awaited;
    self->awaited = NULL;
    self->timeout = NEVER;
    return was_woken;
}

// Like `block`, for a time on the monotonic clock of the caller's machine.
static bool block_until_timeout(const void *awaited, int64_t timeout) {
    int machine = running->machine;
    if (machine != 0 && timeout < NEVER - TIMER_SLACK) timeout += random_below(TIMER_SLACK);
    running->timeout = timeout;
    return block(awaited, true_deadline(machine, timeout));
}

// Returns true now and then if both the caller and `other` belong to one node.
static bool is_disordered(const struct thread *other) {
    return other->machine != 0 && other->machine == running->machine && random_below(1000) < disorder;
}

// Makes up to `limit` threads runnable that wait for `awaited`, and returns their number. As on a machine with several
// processors, one of them may run before the caller continues, or only after a while.
static int wake(const void *awaited, int limit) {
    struct thread *preempting = NULL;
    int count = 0;
    for (struct thread *thread = threads; thread && count < limit; thread = thread->next) {
        if (thread->awaited != awaited) continue;
        thread->awaited = NULL;
        thread->timeout = NEVER;
        thread->runnable_at = true_time();
        count++;
        if (is_disordered(thread)) {
            preempting = thread;
        } else if (is_disordered(thread)) {
            thread->runnable_at += random_below(MAX_WAKE_DELAY);
        }
    }
    if (preempting) {
        preempted_threads++;
        switch_to(preempting);
        preempted_threads--;
    }
    return count;
}

void sleep_for(int64_t time) { block(NULL, true_time() + time); }

void await_alarm(int64_t time) {
    controller = running;
    block(NULL, time);
    controller = NULL;
}

void advance_alarm(int64_t time) {
    if (controller && time < controller->runnable_at) controller->runnable_at = time;
}

static void remove_thread(const struct thread *thread) {
    struct thread **link = &threads;
    while (*link != thread) link = &(*link)->next;
    *link = thread->next;
}

// The threads stay blocked instead of exiting, because parking_lot's queues still point into their memory.
void end_threads(int machine) {
    for (struct thread *thread = threads; thread; thread = thread->next) {
        if (thread->machine == machine) remove_thread(thread);
    }
    paused[machine] = false;
}

void set_paused(int machine, bool is_paused) { paused[machine] = is_paused; }

void reschedule_timeouts(int machine) {
    for (struct thread *thread = threads; thread; thread = thread->next) {
        if (thread->machine != machine || thread->timeout == NEVER) continue;
        thread->runnable_at = true_deadline(machine, thread->timeout);
    }
}

static void *enter_thread(void *thread) {
    struct thread *self = thread;
    wait_for_turn(self);
    pthread_setspecific(exit_key, self);
    return self->start(self->argument);
}

// The destructor of `exit_key`. It waits for the last round of destructors, because the others may still block.
static void leave_thread(void *thread) {
    struct thread *self = thread;
    if (++self->destructor_rounds < PTHREAD_DESTRUCTOR_ITERATIONS) {
        pthread_setspecific(exit_key, self);
        return;
    }
    // A thread that joins this one must not run before it is gone, so `wake` and its preemption will not do.
    for (struct thread *other = threads; other; other = other->next) {
        if (other->awaited != self) continue;
        other->awaited = NULL;
        other->runnable_at = true_time();
    }
    remove_thread(self);
    free(self);
    exiting_thread = gettid();
    give_turn(choose_next());
}

// Makes a change of turns cheap: the next thread finds the caches warm, and does not preempt the one that is about to
// block. Later threads inherit both settings. They affect only the speed, so errors do not matter.
static void share_one_processor(void) {
    cpu_set_t processors;
    CPU_ZERO(&processors);
    CPU_SET(sched_getcpu(), &processors);
    sched_setaffinity(0, sizeof processors, &processors);
    sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0});
}

void initialize_threads(void) {
    share_one_processor();
    sem_init(&main_thread.turn, 0, 0);
    pthread_key_create(&exit_key, leave_thread);
    real_process = REAL(getpid)();
    disorder = random_below(MAX_DISORDER);
}

// The functions of the C library

int pthread_create(pthread_t *id, const pthread_attr_t *attributes, void *(*start)(void *), void *argument) {
    struct thread *thread = malloc(sizeof *thread);
    if (!thread) fail("out of memory");
    *thread = (struct thread){
        .next = threads, .machine = running->machine, .timeout = NEVER, .start = start, .argument = argument};
    sem_init(&thread->turn, 0, 0);
    if (REAL(pthread_create)(id, attributes, enter_thread, thread) != 0) fail("could not create a thread");
    thread->id = *id;
    threads = thread;
    return 0;
}

int pthread_join(pthread_t id, void **result) {
    struct thread *target = threads;
    while (target && !pthread_equal(target->id, id)) target = target->next;
    if (target) block(target, NEVER);
    return REAL(pthread_join)(id, result);
}

// Yielding takes a microsecond, so that a spinning thread cannot stop the clock.
int sched_yield(void) {
    sleep_for(MICROSECOND);
    return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *remaining) {
    int machine = running->machine;
    bool is_absolute = flags & TIMER_ABSTIME;
    block_until_timeout(NULL, is_absolute ? absolute_deadline(machine, clock, time) : relative_deadline(machine, time));
    return 0;
}

int nanosleep(const struct timespec *time, struct timespec *remaining) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, time, remaining);
}

long futex(const uint32_t *word, int operation, uint32_t value, const struct timespec *timeout) {
    int command = operation & FUTEX_CMD_MASK;
    if (command == FUTEX_WAKE) return wake(word, value);
    if (command != FUTEX_WAIT && command != FUTEX_WAIT_BITSET) fail("unsupported futex operation");
    if (*word != value) {
        errno = EAGAIN;
        return -1;
    }
    int machine = running->machine;
    clockid_t clock = operation & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    bool is_absolute = command == FUTEX_WAIT_BITSET;
    int64_t deadline = is_absolute ? absolute_deadline(machine, clock, timeout) : relative_deadline(machine, timeout);
    if (block_until_timeout(word, deadline)) return 0;
    errno = ETIMEDOUT;
    return -1;
}
