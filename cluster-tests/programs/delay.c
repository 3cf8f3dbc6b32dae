/* A delay line between two network namespaces, for kernels without netem.
 *
 * usage: delay MICROSECONDS DEVICE PID PID
 * Creates the TUN device DEVICE in the network namespace of each process, prints "ready", and passes every packet from one
 * device to the other after the given time. Segmentation offload stays on, so a batch of packets passes as one. Exits when
 * its standard input is closed; the devices and their routes disappear with it.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <malloc.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

/* UDP_OFFLOAD is TUN_F_USO4 | TUN_F_USO6, which Linux has had since 6.2. */
enum { PACKET_BYTES = 66 * 1024, QUEUE_BYTES_MAX = 32 << 20, UDP_OFFLOAD = 0x20 | 0x40 };

struct packet {
    struct packet *next;
    long long due;
    int to;
    size_t length;
    char bytes[];
};

/* All packets wait equally long, so one queue keeps both directions in the order in which they are due. */
static struct packet *first, **last = &first;
static size_t queued_bytes;

static long long now(void)
{
    struct timespec at;

    clock_gettime(CLOCK_MONOTONIC, &at);
    return at.tv_sec * 1000000000ll + at.tv_nsec;
}

static int create_device(const char *name, const char *pid)
{
    struct ifreq request = { .ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR };
    unsigned long offloads = TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6;
    char path[64];
    int device;

    snprintf(request.ifr_name, sizeof request.ifr_name, "%s", name);
    snprintf(path, sizeof path, "/proc/%s/ns/net", pid);
    if (setns(open(path, O_RDONLY), CLONE_NEWNET) != 0)
        err(1, "%s", path);
    device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) != 0)
        err(1, "/dev/net/tun");
    if (ioctl(device, TUNSETOFFLOAD, offloads | UDP_OFFLOAD) != 0 && ioctl(device, TUNSETOFFLOAD, offloads) != 0)
        err(1, "TUNSETOFFLOAD");
    return device;
}

static void receive(int from, int to, long long delay_ns)
{
    struct packet *packet = malloc(sizeof *packet + PACKET_BYTES);
    ssize_t length = packet ? read(from, packet->bytes, PACKET_BYTES) : -1;

    if (length < 0 && errno != EAGAIN)
        err(1, "read");
    if (length < 0 || queued_bytes > QUEUE_BYTES_MAX) {
        free(packet);
        return;
    }
    packet = realloc(packet, sizeof *packet + length);
    if (!packet)
        err(1, "realloc");
    *packet = (struct packet){ .due = now() + delay_ns, .to = to, .length = length };
    *last = packet;
    last = &packet->next;
    queued_bytes += length;
}

static void send_first(void)
{
    struct packet *packet = first;

    /* EIO means that the device is not up yet. */
    if (write(packet->to, packet->bytes, packet->length) < 0 && errno != EIO)
        err(1, "write");
    first = packet->next;
    if (!first)
        last = &first;
    queued_bytes -= packet->length;
    free(packet);
}

int main(int argc, char **argv)
{
    if (argc != 5)
        return 2;
    long long delay_ns = atoll(argv[1]) * 1000;
    struct pollfd fds[] = {
        { create_device(argv[2], argv[3]), POLLIN, 0 },
        { create_device(argv[2], argv[4]), POLLIN, 0 },
        { STDIN_FILENO, POLLIN, 0 }
    };

    /* A wire does not wait for a core. Without the permission for this, the delay only varies more. */
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){ .sched_priority = 1 });
    prctl(PR_SET_TIMERSLACK, 1);
    mallopt(M_TRIM_THRESHOLD, 2 * QUEUE_BYTES_MAX);
    puts("ready");
    fflush(stdout);
    while (!fds[2].revents) {
        long long left = first ? first->due - now() : 0;
        struct timespec timeout = { 0, left > 0 ? left : 0 };

        if (ppoll(fds, 3, first ? &timeout : NULL, NULL) < 0)
            err(1, "ppoll");
        for (int side = 0; side < 2; side++)
            if (fds[side].revents & POLLIN)
                receive(fds[side].fd, fds[1 - side].fd, delay_ns);
        if (first && first->due <= now())
            send_first();
    }
    return 0;
}
