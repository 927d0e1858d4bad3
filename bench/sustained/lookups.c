/* Looks a name up with glibc at a steady rate: lookups START_S SECONDS RATE NAME TIMEOUT_S */
#include <err.h>
#include <netdb.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

#include "tally.h"

/* The questions of all threads together fit into the default socket buffer of a server. */
enum { THREADS = 64, LAG_MAX_S = 2 };

static double seconds, rate, timeout_s;
static _Atomic long next_lookup;

static void *look_up(void *name) {
    for (double due_s; (due_s = next_lookup++ / rate) < seconds;) {
        double early_s = due_s - elapsed_s();
        if (early_s < -LAG_MAX_S) {
            count(UNSENT, due_s);
            continue;
        }
        if (early_s > 0)
            usleep(early_s * 1e6);
        struct addrinfo *addresses;
        double began_s = elapsed_s();
        int error = getaddrinfo(name, NULL, &(struct addrinfo){.ai_socktype = SOCK_STREAM}, &addresses);
        /* If only one of the two answers is lost, glibc succeeds after its timeout. */
        count(error || elapsed_s() - began_s > 0.9 * timeout_s ? FAILED : SERVED, began_s);
        if (!error)
            freeaddrinfo(addresses);
    }
    return NULL;
}

int main(int argc, char **argv) {
    if (argc != 6)
        errx(2, "expected START_S SECONDS RATE NAME TIMEOUT_S");
    start_s = atof(argv[1]);
    seconds = atof(argv[2]);
    rate = atof(argv[3]);
    timeout_s = atof(argv[5]);
    pthread_t threads[THREADS];
    for (int i = 0; i < THREADS; i++)
        if (pthread_create(&threads[i], NULL, look_up, argv[4]))
            errx(1, "cannot start a thread");
    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    print_tally();
}
