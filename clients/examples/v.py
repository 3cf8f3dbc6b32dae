"""V: Send, Receive, Reply and Forward; the server moves data from and to a client that waits.

Without an argument it is the server; with that server's port, HOME/USER/v, the client.
"""
import json, os, socket, sys
import port


def handle(body, rights):
    reply, source, sink = rights
    with open(source, "rb") as move_from, open(sink, "wb") as move_to:
        move_to.write(move_from.read().upper())
    with socket.socket(fileno=reply) as reply:
        port.send(reply, body)


def server():
    client = port.serve("v").accept()[0]
    handle(*port.recv(client))
    # The next request is forwarded to a process of its own; the client cannot tell.
    helper, theirs = port.link()
    if os.fork() == 0:
        return handle(*port.recv(theirs))
    body, rights = port.recv(client)
    port.send(helper, body, *rights)
    for right in rights:
        os.close(right)
    os.wait()


def send(server, request, segment):
    (reply, theirs), (source, into), (back, sink) = port.link(), os.pipe(), os.pipe()
    port.send(server, request, theirs, source, sink)
    theirs.close(), os.close(source), os.close(sink)
    with open(into, "wb") as into:
        into.write(segment)
    with open(back) as back:
        return back.read(), port.recv(reply)[0].decode()


def client(name):
    server = port.to(name)
    print(*send(server, b"queued", b"one"))
    input("Move either end, then press Enter\n")
    print(*send(server, b"forwarded", b"two"))
    kernel = port.to(name.split("/")[0] + "/node/time")
    print(*json.loads(port.call(kernel, b"")[0]))


client(sys.argv[1]) if sys.argv[1:] else server()
