// Preloaded by counts.py: the monotonic clock runs 32 times slower, as the program does under callgrind. Timers and time slices then
// take about the share of the instructions that they take at full speed.
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

constexpr long SLOWDOWN = 32;
constexpr long SECOND = 1'000'000'000;

int clock_gettime(clockid_t clock, struct timespec *time) {
    long status = syscall(SYS_clock_gettime, clock, time);
    if (status == 0 && clock == CLOCK_MONOTONIC) {
        long nanoseconds = (time->tv_sec * SECOND + time->tv_nsec) / SLOWDOWN;
        // A day is added, so that a deadline in the past is still a time.
        *time = (struct timespec){.tv_sec = 86400 + nanoseconds / SECOND, .tv_nsec = nanoseconds % SECOND};
    }
    return (int)status;
}
