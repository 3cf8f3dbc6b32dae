"""What Unix sockets do."""
import random, struct, tempfile, threading
from case import *

DATA = random.Random(1).randbytes(2 << 20)
SIZES = [0, 1, 0, 0, 4096, 200_000, 0, 70_000, 3]


@case(STREAM)
class m10_both_ways_at_once_and_a_half_close:
    def server(client):
        while piece := client.recv(1 << 17):
            client.sendall(piece)
        client.sendall(b"end")

    def client(server):
        threading.Thread(target=lambda: (server.sendall(DATA), server.shutdown(socket.SHUT_WR))).start()
        assert server.makefile("rb", 1 << 17).read() == DATA + b"end"


@case(DATAGRAMS)
class replies_to_datagrams:
    def server(own):
        for _ in range(2):
            body, address = own.recvfrom(99)
            own.sendto(body.upper(), address)

    def client(server):
        server.bind("")
        named = connect("server", DATAGRAMS)
        named.bind(tempfile.mktemp())
        assert all(sender.send(b"ping") and sender.recv(99) == b"PING" for sender in (server, named))


@case(PACKETS, DATAGRAMS)
class m14_boundaries_and_empty_messages:
    def server(client):
        assert all(client.recv(250_000) == DATA[:size] for size in SIZES)

    def client(server):
        assert all(server.send(DATA[:size]) == size for size in SIZES)


@case(*KINDS)
class m12_what_was_sent_before_a_close_arrives_in_order:
    def server(client):
        assert all(client.recv(4, socket.MSG_WAITALL) == b"%04d" % number for number in range(200))
        assert client.type == DATAGRAMS or client.recv(1) == b""

    def client(server):
        for number in range(200):
            server.send(b"%04d" % number)


@case(STREAM, PACKETS)
class m11_a_close_with_something_unread_is_a_reset:
    def server(client):
        client.recv(1, socket.MSG_PEEK)

    def client(server):
        server.send(b"never read")
        assert fails(ConnectionResetError, server.recv, 1)


@case(STREAM, PACKETS)
class who_stops_reading_can_still_send:
    def server(client):
        client.shutdown(socket.SHUT_RD)
        client.send(b"deaf")
        assert hung_up(client)

    def client(server):
        until(lambda: fails(BrokenPipeError, server.send, b"x"))
        assert server.recv(9) == b"deaf"


@case(STREAM, PACKETS)
class a_sender_with_the_smallest_buffer_goes_on:
    def server(client):
        assert client.makefile("rb").read(80_000) == DATA[:80_000]

    def client(server):
        server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        for at in range(0, 80_000, 4000):
            assert select.select([], [server], [], 50)[1]
            server.sendall(DATA[at:at + 4000])


@case()
class m8_a_receiver_that_sleeps_holds_up_its_sender_and_nobody_else:
    def server(client):
        count = int(port.recv(take(client))[0])
        assert all(len(client.recv(1 << 16)) == 30_000 for _ in range(count))
        assert client.recv(1) == b""

    def client(server):
        beside, theirs = port.link()
        give(server, theirs)
        assert fails(BlockingIOError, server.recv, 1, socket.MSG_DONTWAIT)
        count = 0
        while select.select([], [server], [], 0.2)[1]:
            count += server.send(DATA[:30_000], socket.MSG_DONTWAIT) // 30_000
            assert count < 100
        port.send(beside, b"%d" % count)


def agree(peer):
    """The kernel has three ways to tell who is there."""
    pid, uid, gid = credentials = struct.unpack("3i", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    assert (uid, gid) == (1000, 1000) and "Uid:\t1000\t1000" in open(f"/proc/{pid}/status").read()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    peer.send(b"x")
    assert struct.unpack("3i", peer.recvmsg(1, 99)[1][0][2]) == credentials


@case(STREAM, PACKETS)
class m18_each_end_sees_the_user_of_the_other:
    server = client = agree


play()
