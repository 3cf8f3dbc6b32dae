/* Exchanges numbered messages through the C client.
 *   numbers receive NAME SENDERS   checks each sender's sequence, and prints how many messages arrived
 *   numbers send PORT COUNT        sends at least COUNT messages, and until its input ends; prints how many
 *   numbers echo NAME              replies to each call, through the passed descriptor if there is one
 *   numbers call PORT COUNT        every hundredth call passes a reply descriptor, every thousandth has a large body */
#include "port.h"

#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define NEED(condition) ((condition) ? (void)0 : (perror(#condition), exit(1)))

static void receive(int listener, int senders)
{
    struct pollfd ports[senders];
    struct port_message message;
    long next[senders], total = 0;

    for (int at = 0; at < senders; at++)
        ports[at] = (struct pollfd){accept(listener, NULL, NULL), POLLIN, 0}, next[at] = 0;
    NEED(puts("all are there") > 0 && fflush(stdout) == 0);
    for (int open = senders; open > 0;) {
        NEED(poll(ports, senders, -1) > 0);
        for (int at = 0; at < senders; at++) {
            int got = ports[at].revents ? port_recv(ports[at].fd, &message) : 2;
            NEED(got >= 0);
            if (got == 0)
                close(ports[at].fd), ports[at].fd = -1, open--;
            if (got == 1)
                NEED(*(long *)message.body == next[at]++), free(message.body), total++;
        }
    }
    printf("%ld\n", total);
}

static void send_numbers(int port, long count)
{
    long number = 0;
    struct port_message message = {&number, sizeof number};

    for (; number < count || poll(&(struct pollfd){0, POLLIN, 0}, 1, 10) == 0; number++)
        NEED(port_send(port, &message) == 0);
    NEED(shutdown(port, SHUT_WR) == 0 && port_recv(port, &message) == 0);
    printf("%ld\n", number);
}

static void echo(int listener)
{
    struct port_message request;

    for (int port; (port = accept(listener, NULL, NULL)) >= 0; close(port))
        for (; port_recv(port, &request) == 1; free(request.body)) {
            int back = request.right_count ? request.rights[--request.right_count] : port;
            NEED(port_send(back, &request) == 0 && (back == port || close(back) == 0));
        }
}

static void call(int port, long count)
{
    static long body[20000];

    for (long number = 0; number < count; number++) {
        struct port_message reply, request = {body, number % 1000 ? sizeof number : sizeof body, 0, number % 100 == 0};

        body[0] = number;
        if (request.right_count) {
            NEED(port_link(request.rights) == 0 && port_send(port, &request) == 0 && close(request.rights[0]) == 0);
            NEED(port_recv(request.rights[1], &reply) == 1 && close(request.rights[1]) == 0);
        } else
            NEED(port_call(port, &request, &reply) == 1);
        NEED(reply.length == request.length && memcmp(reply.body, body, reply.length) == 0);
        free(reply.body);
    }
    printf("%ld\n", count);
}

int main(int count, char **words)
{
    NEED(count >= 3);
    if (strcmp(words[1], "receive") == 0)
        receive(port_serve(words[2]), atoi(words[3]));
    else if (strcmp(words[1], "echo") == 0)
        echo(port_serve(words[2]));
    else
        (strcmp(words[1], "send") == 0 ? send_numbers : call)(port_to(words[2]), atol(words[3]));
}
