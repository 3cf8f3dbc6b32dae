/* Messages, rights and calls over the ports of homing; docs/ports.md has the format.
 * A port is a descriptor. Every function returns -1 and sets errno when it fails. */
#ifndef HOMING_PORT_H
#define HOMING_PORT_H

#include <stddef.h>

enum { PORT_RIGHTS_MAX = 253 };

/* Of one that was received, the body is to be freed and the rights are to be closed. */
struct port_message {
    void *body;
    size_t length;
    int is_refusal; /* the body says what is wrong with a request */
    int right_count;
    int rights[PORT_RIGHTS_MAX];
};

/* Connects to HOME/NAME. */
int port_to(const char *name);

/* Listens at NAME in the directory of this user, in place of a server that is dead; for accept(2). */
int port_serve(const char *name);

/* Two ends without a name, to be given away. */
int port_link(int ends[2]);

/* Sends one message. Whoever gives a right away closes his own copy. */
int port_send(int port, const struct port_message *message);

/* Returns 1, or 0 when the last copy of the other end is closed. */
int port_recv(int port, struct port_message *message);

/* Sends a request and waits for its reply; returns as port_recv. */
int port_call(int port, const struct port_message *request, struct port_message *reply);

#endif
