"""Mach: rights travel in messages; a port has one receiver, and both sides hear when the other is gone.

Without an argument it is the server; with that server's port, HOME/USER/mach, the client.
"""
import json, select, socket, sys
import port


def server():
    bootstrap = port.serve("mach").accept()[0]
    # The rights section of the message; its body says what each is.
    body, rights = port.recv(bootstrap)
    port_set = {socket.socket(fileno=right): name for right, name in zip(rights, json.loads(body))}
    port.recv(bootstrap)
    while port_set:
        for ready in select.select(port_set, [], [])[0]:
            try:
                body, rights = port.recv(ready)
            except EOFError:
                port.send(bootstrap, f"no senders: {port_set.pop(ready)}".encode())
                continue
            for right in rights:
                with socket.socket(fileno=right) as send_once:
                    port.send(send_once, f"{port_set[ready]} got {body.decode()}".encode())


def client(name):
    bootstrap = port.to(name)
    (disk, disk_receive), (tape, tape_receive) = port.link(), port.link()
    with disk_receive, tape_receive:
        port.send(bootstrap, json.dumps(["disk", "tape"]).encode(), disk_receive, tape_receive)
    tape.setblocking(False)
    try:
        while True:
            port.send(tape, bytes(30_000))
    except BlockingIOError:
        print("full: aborted")
    input("Move either end, then press Enter\n")
    port.send(bootstrap, b"begin")
    select.select([], [tape], [])
    print("room: notified")
    reply, send_once = port.link()
    with send_once:
        port.send(disk, b"seek", send_once)
    print(port.recv(reply)[0].decode())
    for send_right in disk, tape:
        send_right.close()
        print(port.recv(bootstrap)[0].decode())
    print(bootstrap.recv(1) or "dead port")


client(sys.argv[1]) if sys.argv[1:] else server()
