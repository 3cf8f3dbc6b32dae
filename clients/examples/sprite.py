"""Sprite: calls whose reply is the only acknowledgement, however large the request.

Without an argument it is the server; with that server's port, HOME/USER/sprite, the client.
"""
import socket, sys, zlib
import port


def server():
    client = port.serve("sprite").accept()[0]
    while client.recv(1, socket.MSG_PEEK):
        body, _ = port.recv(client)
        port.send(client, b"%d bytes, %08x" % (len(body), zlib.crc32(body)))


def client(name):
    server = port.to(name)
    print(port.call(server, bytes(range(256)) * (1 << 18))[0].decode())
    input("Move either end, then press Enter\n")
    print(port.call(server, b"5")[0].decode())


client(sys.argv[1]) if sys.argv[1:] else server()
