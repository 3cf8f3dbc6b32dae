#define _GNU_SOURCE
#include "port.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

enum { INLINE = 65536, BODY_MAX = 1 << 30, KIND = SOCK_SEQPACKET | SOCK_CLOEXEC };

union control {
    struct cmsghdr header;
    char bytes[CMSG_SPACE(PORT_RIGHTS_MAX * sizeof(int))];
};

/* Closes the descriptor if it is valid, sets errno to `error` and returns -1. */
static int fail(int descriptor, int error)
{
    if (descriptor >= 0)
        close(descriptor);
    errno = error;
    return -1;
}

static int locate(struct sockaddr_un *address, const char *directory, const char *name)
{
    const char *run = getenv("HOMING_RUN_DIR");
    int room = sizeof address->sun_path;

    *address = (struct sockaddr_un){.sun_family = AF_UNIX};
    if (snprintf(address->sun_path, room, "%s/port/%s%s", run ? run : "/run/homing", directory, name) >= room)
        return fail(-1, ENAMETOOLONG);
    return 0;
}

static int reach(const struct sockaddr_un *address, int kind)
{
    int port = socket(AF_UNIX, kind, 0);

    return port < 0 || TEMP_FAILURE_RETRY(connect(port, address, sizeof *address)) ? fail(port, errno) : port;
}

int port_to(const char *name)
{
    struct sockaddr_un address;

    return locate(&address, "", name) ? -1 : reach(&address, KIND);
}

int port_serve(const char *name)
{
    struct sockaddr_un address;
    struct stat file;
    char directory[32];

    snprintf(directory, sizeof directory, ".user-%u/", geteuid());
    if (locate(&address, directory, name))
        return -1;
    int probe = reach(&address, SOCK_DGRAM | SOCK_CLOEXEC);
    if (probe >= 0)
        return fail(probe, EADDRINUSE);
    if (errno == ECONNREFUSED && stat(address.sun_path, &file) == 0 && S_ISSOCK(file.st_mode))
        unlink(address.sun_path);
    int port = socket(AF_UNIX, KIND, 0);
    return port < 0 || bind(port, &address, sizeof address) || listen(port, SOMAXCONN) ? fail(port, errno) : port;
}

int port_link(int ends[2])
{
    return socketpair(AF_UNIX, KIND, 0, ends);
}

static int sealed(const char *body, size_t length)
{
    int memory = memfd_create("body", MFD_CLOEXEC | MFD_ALLOW_SEALING);

    for (ssize_t count; length > 0; body += count, length -= count)
        if (memory < 0 || (count = write(memory, body, length)) < 0)
            return fail(memory, errno);
    return fcntl(memory, F_ADD_SEALS, F_SEAL_WRITE | F_SEAL_GROW | F_SEAL_SHRINK) ? fail(memory, errno) : memory;
}

int port_send(int port, const struct port_message *message)
{
    int is_large = message->length >= INLINE, memory = -1;
    size_t given = message->right_count * sizeof(int), all = given + is_large * sizeof(int);
    char form = message->is_refusal ? 'e' : is_large ? 'M' : 'm';
    struct iovec parts[] = {{&form, 1}, {message->body, is_large ? 0 : message->length}};
    union control control = {.header = {CMSG_LEN(all), SOL_SOCKET, SCM_RIGHTS}};
    struct msghdr header = {.msg_iov = parts, .msg_iovlen = 2, .msg_control = &control, .msg_controllen = all ? CMSG_SPACE(all) : 0};

    if (message->right_count + is_large > PORT_RIGHTS_MAX || message->length > BODY_MAX || (is_large && form == 'e'))
        return fail(-1, EMSGSIZE);
    if (is_large && (memory = sealed(message->body, message->length)) < 0)
        return -1;
    memcpy(mempcpy(CMSG_DATA(&control.header), message->rights, given), &memory, all - given);
    if (TEMP_FAILURE_RETRY(sendmsg(port, &header, MSG_NOSIGNAL)) < 0)
        return fail(memory, errno);
    return is_large ? close(memory) : 0;
}

/* Replaces the message body with the contents of the last passed descriptor. */
static int unpack(struct port_message *message)
{
    int memory = message->rights[--message->right_count];
    off_t length = lseek(memory, 0, SEEK_END);

    free(message->body);
    message->body = length > 0 && length <= BODY_MAX ? malloc(message->length = length) : NULL;
    return message->body && pread(memory, message->body, length, 0) == length ? close(memory) : fail(memory, EBADMSG);
}

int port_recv(int port, struct port_message *message)
{
    char form = 0;
    struct iovec parts[] = {{&form, 1}, {malloc(INLINE), INLINE}};
    union control control = {0};
    struct msghdr header = {.msg_iov = parts, .msg_iovlen = 2, .msg_control = &control, .msg_controllen = sizeof control};
    ssize_t count = parts[1].iov_base ? TEMP_FAILURE_RETRY(recvmsg(port, &header, MSG_CMSG_CLOEXEC)) : -1;
    int error = count < 0 ? errno : EBADMSG;

    *message = (struct port_message){.body = parts[1].iov_base, .length = count - 1, .is_refusal = form == 'e'};
    if (control.header.cmsg_type == SCM_RIGHTS)
        message->right_count = (control.header.cmsg_len - CMSG_LEN(0)) / sizeof(int);
    memcpy(message->rights, CMSG_DATA(&control.header), message->right_count * sizeof(int));
    if (!(header.msg_flags & (MSG_TRUNC | MSG_CTRUNC))
        && (form == 'm' || form == 'e' || (form == 'M' && message->right_count > 0 && unpack(message) == 0)))
        return 1;
    while (message->right_count > 0)
        close(message->rights[--message->right_count]);
    free(message->body);
    *message = (struct port_message){0};
    return count == 0 ? 0 : fail(-1, error);
}

int port_call(int port, const struct port_message *request, struct port_message *reply)
{
    return port_send(port, request) ? -1 : port_recv(port, reply);
}
