/* Messages, descriptor passing and calls over homing ports. docs/reference/port-clients.md describes the format.
 * A port is a file descriptor. On failure, every function returns -1 and sets errno. */
#ifndef HOMING_PORT_H
#define HOMING_PORT_H

#include <stddef.h>

enum { PORT_RIGHTS_MAX = 253 };

/* After receiving a message, the caller must free `body` and close the descriptors in `rights`. */
struct port_message {
    void *body;
    size_t length;
    int is_refusal; /* the body explains why a request was refused */
    int right_count;
    int rights[PORT_RIGHTS_MAX];
};

/* Connects to HOME/NAME. */
int port_to(const char *name);

/* Listens at NAME in this user's directory, replacing a dead server. Returns a socket for accept(2). */
int port_serve(const char *name);

/* Creates a connected pair of unnamed ports, which can be passed to other processes. */
int port_link(int ends[2]);

/* Sends one message. A sender that gives a descriptor away must close its own copy. */
int port_send(int port, const struct port_message *message);

/* Returns 1, or 0 when the last copy of the other end is closed. */
int port_recv(int port, struct port_message *message);

/* Sends a request and waits for its reply. Returns the same values as port_recv. */
int port_call(int port, const struct port_message *request, struct port_message *reply);

#endif
