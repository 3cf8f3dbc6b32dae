"""Charlotte: duplex links whose ends are given away, both at once; a cancel has one outcome.

Without an argument it is the server; with that server's port, HOME/USER/charlotte, the client.
"""
import select, socket, sys
import port


def server():
    client = port.serve("charlotte").accept()[0]
    one, other = (socket.socket(fileno=right) for right in port.recv(client)[1])
    with one:
        port.send(client, b"", one)
    port.send(other, b"over the link that moved")
    # A posted receive is a token at the sender. Who cancels asks for it back; the sender alone decides.
    for _ in range(2):
        port.send(other, b"token")
        port.send(client, port.call(other, b"cancel")[0])


def client(name):
    server, ends = port.to(name), port.link()
    port.send(server, b"", *ends)
    for end in ends:
        end.close()
    link = socket.socket(fileno=port.recv(server)[1][0])
    input("Move either end, then press Enter\n")
    [ready], _, _ = select.select([server, link], [], [])
    print(port.recv(ready)[0].decode())

    port.recv(link), port.recv(link)
    port.send(link, b"cancelled: the token was not used")
    print(port.recv(server)[0].decode())

    port.recv(link)
    port.call(link, b"too late: the token was taken")
    print(port.recv(server)[0].decode())


client(sys.argv[1]) if sys.argv[1:] else server()
