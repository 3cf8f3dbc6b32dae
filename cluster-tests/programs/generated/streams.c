/* Bytes and messages between processes and threads must arrive complete, in order, and split where the kernel splits them. */
#define _GNU_SOURCE
#include "scenes.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

/* More than one forwarded call carries in one piece. */
enum { BYTES_MAX = 700 * 1024 };

struct stream {
    int in, out;
    size_t total;
    int is_socket;
};

static void tcp_pair(int *pair)
{
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t length = sizeof at;
    int listener = socket(AF_INET, SOCK_STREAM, 0);

    if (bind(listener, (struct sockaddr *)&at, length) || listen(listener, 1) ||
        getsockname(listener, (struct sockaddr *)&at, &length))
        note("no listener");
    pair[0] = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(pair[0], (struct sockaddr *)&at, length))
        note("no connection");
    pair[1] = accept(listener, NULL, NULL);
    close(listener);
}

/* Sends random data in chunks, some of them large. */
static int feed(void *with)
{
    struct stream *stream = with;
    unsigned char *bytes = malloc(BYTES_MAX);

    for (size_t i = 0; i < stream->total; i += 8)
        memcpy(bytes + i, &(uint64_t){chance(1ul << 60)}, 8);
    note("feeds %016lx", hash(bytes, stream->total));
    for (size_t done = 0; done < stream->total;) {
        size_t part = 1 + chance(chance(3) ? 5000 : BYTES_MAX), rest = stream->total - done;
        struct iovec two[2];
        ssize_t count;
        part = part < rest ? part : rest;
        two[0] = (struct iovec){bytes + done, part / 3};
        two[1] = (struct iovec){bytes + done + part / 3, part - part / 3};
        count = chance(2) ? write(stream->out, bytes + done, part) : writev(stream->out, two, 2);
        if (count != (ssize_t)part) {
            note("wrote %ld of %zu %s", count, part, error_name(ERR(count)));
            break;
        }
        done += part;
    }
    free(bytes);
    close(stream->out);
    return 0;
}

void transfers(void)
{
    struct stream stream = {.total = 8 * (1 + chance(chance(3) ? 3000 : BYTES_MAX / 8 - 1))};
    unsigned char *bytes = malloc(BYTES_MAX);
    int pair[2], kind = (int)chance(3), by_thread = (int)chance(2);
    size_t done = 0;
    ssize_t count = 0;
    struct thread *thread = NULL;
    uint64_t own = chance(1000);
    pid_t process = 0;

    if (kind == 0 && pipe(pair) != 0)
        note("no pipe");
    if (kind == 1 && socketpair(AF_UNIX, SOCK_STREAM, 0, pair) != 0)
        note("no pair");
    if (kind == 2)
        tcp_pair(pair);
    stream.in = pair[0];
    stream.out = pair[1];
    if (by_thread) {
        thread = start_thread(feed, &stream);
    } else {
        process = start_process(feed, &stream);
        close(pair[1]);
    }
    while (done < stream.total) {
        size_t part = 1 + chance_of(&own, chance_of(&own, 3) ? 9000 : BYTES_MAX), rest = BYTES_MAX - done;
        part = part < rest ? part : rest;
        if (kind > 0 && chance_of(&own, 2)) {
            size_t whole = part < stream.total - done ? part : stream.total - done;
            count = recv(pair[0], bytes + done, whole, MSG_WAITALL);
            /* The exit of a child raises a signal, which may cut the transfer short. */
            if (by_thread && count != (ssize_t)whole)
                note("received %ld of %zu", count, whole);
        } else {
            count = read(pair[0], bytes + done, part);
        }
        if (count <= 0)
            break;
        done += (size_t)count;
    }
    note("took %zu, %016lx, %s", done, hash(bytes, done), error_name(ERR(count)));
    note_result("the end", ERR(read(pair[0], bytes, 10)));
    if (by_thread)
        end_thread(thread);
    else
        end_process(process);
    close(pair[0]);
    free(bytes);
}

void messages(void)
{
    unsigned char sent[4][600], buffer[600], control[100];
    size_t lengths[4];
    int pair[2], count = 1 + (int)chance(4), type = chance(2) ? SOCK_DGRAM : SOCK_SEQPACKET;

    if (socketpair(AF_UNIX, type | SOCK_NONBLOCK, 0, pair))
        return note("no pair");
    for (int i = 0; i < count; i++) {
        lengths[i] = chance(600);
        memset(sent[i], 'a' + i, sizeof sent[i]);
        note_result("send", ERR(send(pair[0], sent[i], lengths[i], 0)));
    }
    for (int i = 0; i <= count; i++) {
        size_t room = chance(2) ? sizeof buffer : chance(sizeof buffer);
        struct iovec parts[2] = {{buffer, room / 2}, {buffer + room / 2, room - room / 2}};
        struct msghdr message = {.msg_iov = parts, .msg_iovlen = 2, .msg_control = control,
            .msg_controllen = sizeof control};
        int flags = chance(3) ? 0 : chance(2) ? MSG_PEEK : MSG_TRUNC;
        memset(buffer, 0, sizeof buffer);
        long result = ERR(recvmsg(pair[1], &message, flags));
        note_result("recvmsg", result);
        note("with %x into %zu: flags %x, %016lx", flags, room, message.msg_flags, hash(buffer, sizeof buffer));
    }
    note_result("shutdown", ERR(shutdown(pair[0], (int)chance(3))));
    note_result("send", ERR(send(pair[0], sent, 3, MSG_NOSIGNAL)));
    note_result("recv", ERR(recv(pair[1], buffer, 3, 0)));
    close(pair[0]);
    close(pair[1]);
}

/* Passes one end of a pipe and the sender's credentials through a socket. */
void passed_descriptors(void)
{
    union {
        char bytes[CMSG_SPACE(sizeof(int)) + CMSG_SPACE(sizeof(struct ucred))];
        struct cmsghdr header;
    } control = {0};
    char text[8] = "", one = 'x';
    struct iovec part = {&one, 1};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &control,
        .msg_controllen = CMSG_SPACE(sizeof(int))};
    int pair[2], pipes[2], passed = -1, yes = 1;

    if (socketpair(AF_UNIX, chance(2) ? SOCK_STREAM : SOCK_DGRAM, 0, pair) || pipe(pipes))
        return note("no pair");
    setsockopt(pair[1], SOL_SOCKET, SO_PASSCRED, &yes, sizeof yes);
    control.header = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof(int)), .cmsg_level = SOL_SOCKET,
        .cmsg_type = SCM_RIGHTS};
    memcpy(CMSG_DATA(&control.header), &pipes[0], sizeof(int));
    note_result("sendmsg", ERR(sendmsg(pair[0], &message, 0)));
    message.msg_controllen = sizeof control;
    note_result("recvmsg", ERR(recvmsg(pair[1], &message, MSG_CMSG_CLOEXEC)));
    for (struct cmsghdr *header = CMSG_FIRSTHDR(&message); header; header = CMSG_NXTHDR(&message, header)) {
        struct ucred who;
        if (header->cmsg_type == SCM_RIGHTS) {
            memcpy(&passed, CMSG_DATA(header), sizeof passed);
            note("descriptor %d, flags %d", passed, fcntl(passed, F_GETFD));
        } else {
            memcpy(&who, CMSG_DATA(header), sizeof who);
            note("from %s, %u, %u", who.pid == getpid() ? "self" : "another", who.uid, who.gid);
        }
    }
    if (write(pipes[1], "through", 7) == 7 && read(passed, text, 7) == 7)
        note("got %.7s", text);
    for (int i = 0; i < 2; i++) {
        close(pair[i]);
        close(pipes[i]);
    }
    close(passed);
}
