/* Keeps the time for a load generator, and counts its requests by the tenth of a second in which they began. */
#pragma once
#include <stdio.h>
#include <time.h>

enum { SLOTS_PER_S = 10, SLOTS = 7200 * SLOTS_PER_S };

enum outcome {
    SERVED,
    FAILED,
    SLOW_FAILED, /* Only an answer that the server had delayed is missing. */
    REOPENED,    /* The server saw the flow's source port change. */
    UNSENT,      /* The generator lacked CPU time or sockets. */
    OUTCOMES
};

static _Atomic int tally[SLOTS][OUTCOMES];
static double start_s; /* The load begins at this time of CLOCK_MONOTONIC. */

static double elapsed_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9 - start_s;
}

static void count(enum outcome outcome, double began_s) {
    tally[(int)(began_s * SLOTS_PER_S)][outcome]++;
}

/* Print a line for each slot, with its time and the count of each outcome. */
static void print_tally(void) {
    for (int slot = 0; slot < elapsed_s() * SLOTS_PER_S; slot++) {
        printf("%.1f", (double)slot / SLOTS_PER_S);
        for (int outcome = 0; outcome < OUTCOMES; outcome++)
            printf(" %d", tally[slot][outcome]);
        putchar('\n');
    }
}
