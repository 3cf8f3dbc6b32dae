"""Sprite: calls whose reply is the only acknowledgement, however large the request; and a service that is a path.

Without an argument it is the server; with that server's port, HOME/USER/sprite, the client.
"""
import os, socket, sys, zlib
import port


def server():
    question, answer = (port.ROOT / f".user-{os.geteuid()}/sprite.{ending}" for ending in ("in", "out"))
    [os.mkfifo(fifo) for fifo in (question, answer) if not fifo.exists()]
    client = port.serve("sprite").accept()[0]
    while client.recv(1, socket.MSG_PEEK):
        body, _ = port.recv(client)
        port.send(client, b"%d bytes, %08x" % (len(body), zlib.crc32(body)))
    answer.write_text(f"{int(question.read_text()) ** 2}\n")


def client(name):
    server = port.to(name)
    print(port.call(server, bytes(range(256)) * (1 << 18))[0].decode())
    input("Move either end, then press Enter\n")
    print(port.call(server, b"5")[0].decode(), flush=True)
    server.close()
    os.system(f"echo 5 > {port.ROOT / name}.in; cat {port.ROOT / name}.out")


client(sys.argv[1]) if sys.argv[1:] else server()
