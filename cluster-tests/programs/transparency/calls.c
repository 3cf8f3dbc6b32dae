/* Calls with pointers inside their structures, and calls that are larger than one piece. */
#include "case.h"

#include <linux/ethtool.h>
#include <linux/filter.h>
#include <linux/if_tun.h>
#include <linux/mempolicy.h>
#include <linux/sockios.h>
#include <mqueue.h>
#include <net/if.h>
#include <netinet/in.h>
#include <poll.h>
#include <semaphore.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/utsname.h>

static char buffer[MIB] __attribute__((aligned(PAGE)));

CASE(socket_filter)
{
    struct sock_filter keep_three = BPF_STMT(BPF_RET | BPF_K, 3);
    struct sock_fprog filter = {1, &keep_three};
    int pair[2];

    station();
    NEED(socketpair(AF_UNIX, SOCK_DGRAM, 0, pair) == 0);
    NEED(setsockopt(pair[0], SOL_SOCKET, SO_ATTACH_FILTER, &filter, sizeof filter) == 0);
    NEED(write(pair[1], "message", 7) == 7 && read(pair[0], buffer, 7) == 3);
}

static void post(union sigval value)
{
    sem_post(value.sival_ptr);
}

CASE(queue_notifies_a_thread)
{
    struct mq_attr sizes = {.mq_maxmsg = 4, .mq_msgsize = 64};
    mqd_t queue = mq_open("/case", O_RDWR | O_CREAT, 0600, &sizes);
    sem_t called;
    struct sigevent event = {.sigev_notify = SIGEV_THREAD, .sigev_notify_function = post, .sigev_value.sival_ptr = &called};

    NEED(mq_unlink("/case") == 0 && sem_init(&called, 0, 0) == 0);
    station();
    NEED(mq_notify(queue, &event) == 0 && mq_send(queue, "hi", 3, 0) == 0 && sem_wait(&called) == 0);
}

CASE(list_of_interfaces)
{
    static const int lengths[] = {PAGE, 40, 39, 0, -1};
    struct ifreq request = {.ifr_name = "lo"};
    int any = socket(AF_INET, SOCK_DGRAM, 0);

    station();
    for (int i = 0; i < 5; i++) {
        struct ifconf list = {.ifc_len = lengths[i], .ifc_buf = memset(buffer, '#', PAGE)};
        SHOW(outcome(ioctl(any, SIOCGIFCONF, &list)));
        printf("%d bytes, first %.16s, behind them %c\n", list.ifc_len, list.ifc_req->ifr_name, buffer[list.ifc_len]);
    }
    for (int is_null = 0; is_null < 2; is_null++) {
        struct ifconf list = {.ifc_len = PAGE, .ifc_buf = is_null ? NULL : (char *)8};
        SHOW(outcome(ioctl(any, SIOCGIFCONF, &list)));
        SHOW(list.ifc_len);
    }
    SHOW(outcome(ioctl(any, SIOCGIFCONF, 8)));
    SHOW(outcome(ioctl(any, SIOCGIFMAP, &request)));
}

static void ask_ethtool(const char *name, int command, int mask_words)
{
    struct ifreq request = {.ifr_data = memset(buffer, 0, PAGE)};
    unsigned sum = 0;

    strcpy(request.ifr_name, name);
    *(struct ethtool_link_settings *)buffer = (struct ethtool_link_settings){.cmd = command, .link_mode_masks_nwords = mask_words};
    SHOW(outcome(ioctl(socket(AF_INET, SOCK_DGRAM, 0), SIOCETHTOOL, &request)));
    for (int i = 0; i < PAGE; i++)
        sum = sum * 31 + buffer[i];
    SHOW(sum);
    NEED(request.ifr_data == buffer);
}

CASE(ethtool)
{
    station();
    for (struct if_nameindex *one = if_nameindex(); one->if_name; one++) {
        ask_ethtool(one->if_name, ETHTOOL_GLINK, 0);
        ask_ethtool(one->if_name, ETHTOOL_GSET, 0);
        ask_ethtool(one->if_name, ETHTOOL_GDRVINFO, 0);
        ask_ethtool(one->if_name, ETHTOOL_GLINKSETTINGS, 0);
        ask_ethtool(one->if_name, ETHTOOL_GLINKSETTINGS, -((struct ethtool_link_settings *)buffer)->link_mode_masks_nwords);
    }
}

CASE(other_ethtool_request)
{
    station();
    ask_ethtool("lo", ETHTOOL_GFEATURES, 0);
}

/* The ioctl number of TUNSETIFF encodes the size of an int, but the kernel reads a whole struct ifreq. */
CASE(command_that_lies_about_its_size)
{
    struct ifreq request = {.ifr_name = "case", .ifr_flags = IFF_TUN};

    station();
    SHOW(ioctl(socket(AF_INET, SOCK_DGRAM, 0), TUNSETIFF, &request));
}

CASE(zero_copy)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t length = sizeof address;
    int server = socket(AF_INET, SOCK_STREAM, 0), client = socket(AF_INET, SOCK_STREAM, 0), on = 1;

    NEED(bind(server, &address, length) == 0 && listen(server, 1) == 0 && getsockname(server, &address, &length) == 0);
    NEED(connect(client, &address, length) == 0 && setsockopt(client, SOL_SOCKET, SO_ZEROCOPY, &on, sizeof on) == 0);
    station();
    NEED(send(client, "first ", 6, MSG_ZEROCOPY | MSG_MORE) == 6 && send(client, "second", 6, MSG_ZEROCOPY) == 6);
    NEED(recv(accept(server, NULL, NULL), buffer, 12, MSG_WAITALL) == 12);
    puts(buffer);
}

CASE(large_reads_of_devices)
{
    station();
    NEED(read(open("/dev/zero", O_RDONLY), buffer, MIB) == MIB);
    NEED(read(open("/dev/urandom", O_RDONLY), buffer, MIB) == MIB);
}

CASE(wait_for_a_whole_message)
{
    struct iovec all = {buffer, MIB};
    struct msghdr message = {.msg_iov = &all, .msg_iovlen = 1};
    int pair[2];
    pid_t child;

    NEED(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0);
    if ((child = fork()) == 0)
        _exit(write(pair[1], buffer, MIB) != MIB);
    station();
    NEED(recvmsg(pair[0], &message, MSG_WAITALL) == MIB);
    reap(child);
}

static void *write_all(void *file)
{
    NEED(write(*(int *)file, buffer, MIB) == MIB && close(*(int *)file) == 0);
    return NULL;
}

/* The first piece of the write blocks at home while the program migrates from one guest to the next. */
CASE(large_write_through_a_hop)
{
    char part[PAGE];
    long total = 0, count;
    pthread_t writer;
    int ends[2];

    station();
    NEED(pipe(ends) == 0 && pthread_create(&writer, NULL, write_all, &ends[1]) == 0);
    NEED(poll(&(struct pollfd){.fd = ends[0], .events = POLLIN}, 1, -1) == 1);
    station();
    while ((count = read(ends[0], part, sizeof part)) > 0)
        total += count;
    SHOW(total);
}

static void ignore_tick(int signal)
{
    (void)signal;
}

/* A handler runs after a transfer on a regular file, not between its pieces. */
CASE(large_file_transfers_under_a_timer)
{
    int file = open("/tmp", O_TMPFILE | O_RDWR, 0600), short_counts = 0;
    char *data = memory(16 * MIB, MAP_PRIVATE);

    NEED(sigaction(SIGALRM, &(struct sigaction){.sa_handler = ignore_tick}, NULL) == 0);
    station();
    for (int round = 0; round < 4; round++) {
        ualarm(5000, 0);
        short_counts += pwrite(file, data, 16 * MIB, 0) != 16 * MIB;
        ualarm(5000, 0);
        short_counts += pread(file, data, 16 * MIB, 0) != 16 * MIB;
    }
    ualarm(0, 0);
    SHOW(short_counts);
}

/* Each piece has other bytes, and some transfers end in the middle of a piece. */
CASE(large_transfers_keep_bytes_and_offsets)
{
    enum { BYTES = 2 * MIB + 100, LIMIT = MIB + 5 };
    char *out = memory(BYTES, MAP_PRIVATE), *in = memory(2 * BYTES, MAP_PRIVATE), path[32];
    int writer = open("/tmp", O_TMPFILE | O_RDWR, 0600), reader;
    struct rlimit limit;

    snprintf(path, sizeof path, "/proc/self/fd/%d", writer);
    NEED((reader = open(path, O_RDONLY)) >= 0 && getrlimit(RLIMIT_FSIZE, &limit) == 0);
    NEED(signal(SIGXFSZ, SIG_IGN) != SIG_ERR);
    for (int i = 0; i < BYTES; i++)
        out[i] = (char)(i % 251);
    station();
    NEED(setrlimit(RLIMIT_FSIZE, &(struct rlimit){LIMIT, limit.rlim_max}) == 0);
    SHOW(outcome(write(writer, out + 1, BYTES - 1)));
    NEED(setrlimit(RLIMIT_FSIZE, &limit) == 0);
    SHOW(lseek(writer, 0, SEEK_CUR));
    SHOW(outcome(pread(reader, in, BYTES, 0)));
    SHOW(memcmp(in, out + 1, LIMIT) == 0);

    SHOW(outcome(pwrite(writer, out, BYTES, 0)));
    SHOW(outcome(read(reader, in, MIB + 3)));
    SHOW(lseek(reader, 0, SEEK_CUR));
    SHOW(outcome(read(reader, in + MIB + 3, BYTES)));
    SHOW(memcmp(in, out, BYTES) == 0);
    SHOW(outcome(preadv(reader, (struct iovec[]){{in, 7}, {in + 7, BYTES}}, 2, 9)));
    SHOW(memcmp(in, out + 9, BYTES - 9) == 0);
}

/* A vfork child cannot come home to make this write. */
CASE(large_append_before_an_exec)
{
    int file = open("/tmp", O_TMPFILE | O_WRONLY | O_APPEND, 0600);

    station();
    pid_t child = vfork();
    if (child == 0)
        _exit(write(file, buffer, MIB) != MIB);
    reap(child);
    SHOW(lseek(file, 0, SEEK_END));
}

static void append_away(size_t bytes)
{
    int file = open("/tmp", O_TMPFILE | O_WRONLY | O_APPEND, 0600);

    station();
    SHOW(write(file, buffer, bytes));
}

/* Home sees the length rounded up to 8 bytes. */
CASE(append_below_256_kib)
{
    append_away(MIB / 4 - 8);
}

CASE(append_of_256_kib)
{
    append_away(MIB / 4);
}

static void pass_large_datagram(int is_sent_away)
{
    int pair[2], room = MIB, bytes = 300000;

    NEED(socketpair(AF_UNIX, SOCK_DGRAM, 0, pair) == 0);
    NEED(setsockopt(pair[1], SOL_SOCKET, SO_SNDBUF, &room, sizeof room) == 0);
    if (is_sent_away)
        station();
    NEED(write(pair[1], buffer, (size_t)bytes) == bytes);
    if (!is_sent_away)
        station();
    NEED(recv(pair[0], buffer, MIB, 0) == bytes);
}

CASE(large_datagram_sent)
{
    pass_large_datagram(1);
}

CASE(large_datagram_received)
{
    pass_large_datagram(0);
}

CASE(direct_vectors)
{
    struct iovec parts[] = {{buffer, PAGE}, {buffer + 4 * PAGE, PAGE}};
    int file = open("/usr/bin/bash", O_RDONLY | O_DIRECT);

    station();
    SHOW(readv(file, parts, 2));
    SHOW(buffer[1]);
}

CASE(long_poll)
{
    static struct pollfd all[20000];
    struct rlimit limit;

    NEED(getrlimit(RLIMIT_NOFILE, &limit) == 0);
    limit.rlim_cur = limit.rlim_max < 20000 ? limit.rlim_max : 20000;
    NEED(setrlimit(RLIMIT_NOFILE, &limit) == 0);
    for (size_t i = 0; i < limit.rlim_cur; i++)
        all[i] = (struct pollfd){.fd = 1, .events = POLLOUT};
    station();
    NEED(poll(all, limit.rlim_cur, -1) == (int)limit.rlim_cur);
}

/* With AT_HANDLE_MNT_ID_UNIQUE (1), the mount ID is eight bytes long. */
CASE(file_handle)
{
    struct file_handle *handle = (void *)buffer;

    station();
    for (int flags = 0; flags <= 1; flags++) {
        long mount = 0x1111111122222222;
        handle->handle_bytes = MAX_HANDLE_SZ;
        SHOW(name_to_handle_at(AT_FDCWD, "/dev/shm", handle, (int *)&mount, flags));
        SHOW(mount);
        SHOW(handle->handle_bytes);
    }
}

CASE(buffer_that_ends_early)
{
    char *pages = memory(2 * PAGE, MAP_PRIVATE);

    NEED(munmap(pages + PAGE, PAGE) == 0);
    station();
    SHOW(syscall(SYS_uname, pages + PAGE - 20));
    SHOW(pages[PAGE - 20]);
}

static void use_as_argument(char *page)
{
    struct timespec moment = {0, 1000};
    struct stat *status = (void *)page;
    int file = open("/tmp", O_TMPFILE | O_RDWR, 0600), ends[2];

    NEED(pipe(ends) == 0 && write(ends[1], "12345", 5) == 5);
    SHOW(outcome(write(file, page, 100)));
    SHOW(lseek(file, 0, SEEK_END));
    SHOW(outcome(writev(file, &(struct iovec){page, 100}, 1)));
    SHOW(outcome(access(page, F_OK)));
    SHOW(outcome(syscall(SYS_rt_sigtimedwait, page, NULL, &moment, 8)));
    SHOW(outcome(syscall(SYS_fstat, file, status)));
    SHOW(outcome(syscall(SYS_clock_gettime, CLOCK_PROCESS_CPUTIME_ID, page)));
    /* A read that faults must leave the data in the pipe. */
    SHOW(outcome(read(ends[0], page, 2)));
    SHOW(read(ends[0], buffer, 5));
}

enum page_kind { UNTOUCHED_FILE, WRITTEN_FILE, ANONYMOUS_OVER_FILE };

static void use_with_each_protection(enum page_kind kind)
{
    static const int protections[] = {PROT_NONE, PROT_READ, PROT_WRITE};
    int file = open("/usr/bin/bash", O_RDONLY);

    for (int i = 0; i < 3; i++) {
        char *page = mmap(NULL, PAGE, READ_WRITE, MAP_PRIVATE, file, 0);
        if (kind == ANONYMOUS_OVER_FILE)
            NEED(mmap(page, PAGE, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == page);
        if (kind != UNTOUCHED_FILE)
            strcpy(page, "/tmp");
        NEED(mprotect(page, PAGE, protections[i]) == 0);
        use_as_argument(page);
        if (protections[i] == PROT_NONE)
            SHOW(outcome(syscall(SYS_rt_sigsuspend, page, 8)));
        NEED(munmap(page, PAGE) == 0);
        SHOW(outcome(access(page, F_OK)));
    }
}

CASE(protected_arguments)
{
    station();
    use_with_each_protection(UNTOUCHED_FILE);
    use_with_each_protection(WRITTEN_FILE);
}

/* A case of its own: before Linux 6.11 a read into read-only anonymous memory consumes the data, as the manual says. */
CASE(protected_anonymous_arguments)
{
    station();
    use_with_each_protection(ANONYMOUS_OVER_FILE);
}

/* The mapping of a page under MADV_GUARD_INSTALL still shows as writable. Linux reports such pages since 6.16. */
CASE(guard_page_arguments)
{
    char *pages = memory(2 * PAGE, MAP_PRIVATE);
    int file = open("/usr/bin/bash", O_RDONLY);
    struct utsname system;

    NEED(munmap(pages + PAGE, PAGE) == 0 && uname(&system) == 0);
    station();
    if (strverscmp(system.release, "6.16") < 0)
        return;
    NEED(madvise(pages, PAGE, 102) == 0);
    use_as_argument(pages);
    SHOW(outcome(pread(file, pages + 100, PAGE, 0)));
}

struct pending_read {
    int file;
    char *page;
    _Atomic pid_t reader;
};

static void *read_to_page(void *argument)
{
    struct pending_read *call = argument;

    call->reader = gettid();
    SHOW(outcome(read(call->file, call->page, 1)));
    return NULL;
}

CASE(buffer_that_is_protected_during_a_call)
{
    char *page = mmap(NULL, PAGE, READ_WRITE, MAP_PRIVATE, open("/usr/bin/bash", O_RDONLY), 0);
    struct pending_read call = {.page = page};
    char path[64];
    pthread_t reader;
    int ends[2];

    NEED(pipe(ends) == 0);
    call.file = ends[0];
    station();
    NEED(pthread_create(&reader, NULL, read_to_page, &call) == 0);
    while (!call.reader)
        usleep(1000);
    sprintf(path, "/proc/self/task/%d/wchan", call.reader);
    while (!strstr(content(path), "pipe"))
        usleep(1000);
    NEED(mprotect(page, PAGE, PROT_READ) == 0 && write(ends[1], "x", 1) == 1 && pthread_join(reader, NULL) == 0);
    SHOW(page[0]);
}

/* ARCH_SET_CPUID and ARCH_GET_CPUID. */
CASE(trap_for_cpuid_away)
{
    station();
    SHOW(outcome(syscall(SYS_arch_prctl, 0x1012, 0)));
    SHOW(syscall(SYS_arch_prctl, 0x1011, 0));
    syscall(SYS_arch_prctl, 0x1012, 1);
}

static void *trap_rdtsc(void *barrier)
{
    int mode;

    NEED(prctl(PR_SET_TSC, PR_TSC_SIGSEGV) == 0);
    pthread_barrier_wait(barrier);
    pthread_barrier_wait(barrier);
    NEED(prctl(PR_GET_TSC, &mode) == 0 && prctl(PR_SET_TSC, PR_TSC_ENABLE) == 0);
    SHOW(mode);
    return NULL;
}

CASE(trap_for_rdtsc_in_a_thread)
{
    pthread_barrier_t barrier;
    pthread_t thread;

    pthread_barrier_init(&barrier, NULL, 2);
    NEED(pthread_create(&thread, NULL, trap_rdtsc, &barrier) == 0);
    pthread_barrier_wait(&barrier);
    station();
    pthread_barrier_wait(&barrier);
    pthread_join(thread, NULL);
}

static volatile char selector;

static void allow_calls(int number)
{
    (void)number;
    selector = SYSCALL_DISPATCH_FILTER_ALLOW;
}

/* An intercepted call returns its number. */
CASE(dispatch_of_system_calls)
{
    signal(SIGSYS, allow_calls);
    NEED(prctl(PR_SET_SYSCALL_USER_DISPATCH, PR_SYS_DISPATCH_ON, 0, 0, &selector) == 0);
    station();
    selector = SYSCALL_DISPATCH_FILTER_BLOCK;
    SHOW(syscall(SYS_sched_yield));
}

/* OpenBLAS asks for the local node for each of its buffers. */
CASE(memory_policy_without_nodes)
{
    char *pages = memory(4 * PAGE, MAP_PRIVATE);

    EVERYWHERE {
        SHOW(outcome(syscall(SYS_mbind, pages, 2 * PAGE, MPOL_PREFERRED, NULL, 0, 0)));
        SHOW(outcome(syscall(SYS_mbind, pages + 1, PAGE, MPOL_LOCAL, NULL, 0, 0)));
        SHOW(pages[0]++);
    }
}

CASE(memory_policy_with_nodes)
{
    station();
    SHOW(outcome(syscall(SYS_mbind, memory(PAGE, MAP_PRIVATE), PAGE, MPOL_BIND, &(long){1}, 64, 0)));
}
