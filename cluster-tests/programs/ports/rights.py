"""Descriptors that are sent along."""
import mmap, tempfile
from case import *


@case(STREAM)
class ma8_a_right_belongs_to_its_byte:
    def server(client):
        assert hung_up(client)
        assert socket.recv_fds(client, 5000, 1)[:2] == (b"x" * 5000, [])
        body, [right], *_ = socket.recv_fds(client, 1, 1)
        assert (body, os.read(right, 9)) == (b"c", b"inside")
        assert socket.recv_fds(client, 9, 1)[:2] == (b"def", [])

    def client(server):
        reader, writer = os.pipe()
        os.write(writer, b"inside")
        server.send(b"x" * 5000), socket.send_fds(server, [b"cd"], [reader]), server.send(b"ef")


@case(*KINDS)
class v2_pipes_both_ways:
    def server(client):
        reader, writer = port.recv(client)[1]
        with open(reader, "rb") as source, open(writer, "wb") as sink:
            sink.write(source.read().upper())

    def client(server):
        (their_reader, writer), (reader, their_writer) = os.pipe(), os.pipe()
        give(server, their_reader, their_writer)
        with open(writer, "wb") as sink:
            sink.write(b"abc" * 70_000)
        assert open(reader, "rb").read() == b"ABC" * 70_000


@case()
class ma2_a_right_dies_with_the_message_that_nobody_reads:
    def server(client):
        client.recv(1, socket.MSG_PEEK)

    def client(server):
        (own, theirs), (reader, writer) = port.link(), os.pipe()
        give(server, theirs, reader)
        assert hung_up(own) and hung_up(writer)


@case()
class ma3_the_last_close_of_many_copies_is_the_end:
    def server(client):
        own, theirs = port.link()
        give(client, theirs)
        assert (own.recv(9), own.recv(9)) == (b"before", b"third")
        client.send(b"x")
        assert (own.recv(9), own.recv(9)) == (b"after", b"")

    def client(server, third):
        with take(server) as right:
            right.send(b"before")
            port.send(third, b"", right)
            server.recv(1)
            right.send(b"after")

    def third(client):
        with take(client) as right:
            right.send(b"third")


def count_both_ways(end, start, stop):
    for number in range(start, stop):
        end.send(b"%d" % number)
        assert end.recv(9) == b"%d" % number


@case()
class ma1_a_right_goes_to_and_fro_with_what_it_has_unread:
    def server(client):
        own, theirs = port.link()
        give(client, theirs)
        for number in range(100):
            own.send(b"%d" % number)
        assert list(iter(lambda: own.recv(9), b"")) == [b"%d" % number for number in range(100)]

    def client(server, third):
        for start in range(0, 100, 10):
            right = take(third if start else server)
            count_both_ways(right, start, start + 5)
            give(third, right)
        take(third).close()

    def third(client):
        for start in range(5, 100, 10):
            right = take(client)
            count_both_ways(right, start, start + 5)
            give(client, right)


@case()
class ch1_both_ends_are_given_away_at_once:
    def server(client):
        with take(client) as end:
            count_both_ways(end, 0, 20)

    third = server

    def client(server, third):
        one, other = port.link()
        give(server, one), give(third, other)


@case()
class a_right_in_a_right_that_goes_on_and_comes_back:
    def server(client):
        (outer, their_outer), (inner, their_inner) = port.link(), port.link()
        give(client, their_outer), give(outer, their_inner)
        with take(outer) as returned:
            assert all(inner.send(b"x") and returned.recv(9) == b"x" for _ in range(20))
        assert inner.recv(9) == b""

    def client(server, third):
        give(third, take(server))

    def third(client):
        with take(client) as outer:
            give(outer, take(outer))


@case()
class ends_that_are_sent_through_each_other_are_collected:
    def server(client):
        *ends, writer = port.recv(client)[1]
        with socket.socket(fileno=ends[0]) as one, socket.socket(fileno=ends[1]) as other:
            port.send(one, b"", other, writer), port.send(other, b"", one)
        os.close(writer)
        # The kernel collects such rings when sockets are closed.
        until(lambda: port.link() and select.select([client], [], [], 0)[0])

    def client(server):
        reader, writer = os.pipe()
        give(server, *port.link(), writer)
        assert hung_up(reader)


@case()
class m4_the_right_to_accept_is_given_away:
    def server(client):
        listener, path = socket.socket(socket.AF_UNIX), tempfile.mktemp()
        listener.bind(path), listener.listen()
        give(client, listener)
        with socket.socket(socket.AF_UNIX) as visitor:
            visitor.connect(path)
            assert visitor.makefile().read() == "welcome"
        until(lambda: fails(ConnectionRefusedError, socket.socket(socket.AF_UNIX).connect, path))

    def client(server):
        with take(server) as listener, listener.accept()[0] as visitor:
            visitor.send(b"welcome")


@case()
class ma4_one_of_many_rights_is_ready:
    def server(client):
        ends = [socket.socket(fileno=right) for right in port.recv(client)[1]]
        assert select.select(ends, [], [])[0] == [ends[71]] and len(ends) == 100

    def client(server):
        own, theirs = zip(*(port.link() for _ in range(100)))
        give(server, *theirs)
        own[71].send(b"x")
        assert hung_up(server)


@case()
class sp2_a_large_body_goes_in_sealed_memory:
    def server(client):
        port.send(client, port.recv(client)[0][::-1])

    def client(server):
        body = os.urandom(1 << 20)
        assert port.call(server, body) == (body[::-1], [])


@case()
class ma5_memory_that_is_sent_is_mapped_and_never_changes:
    def server(client):
        [memory] = port.recv(client)[1]
        assert os.fstat(memory).st_size == 4 << 20 and fails(PermissionError, os.write, memory, b"x")
        with mmap.mmap(memory, 0, mmap.MAP_PRIVATE) as pages:
            assert [pages[at << 20] for at in range(4)] == [0, 1, 2, 3]
            pages[0] = 9
        port.send(client, b"")

    def client(server):
        memory = os.memfd_create("region", os.MFD_ALLOW_SEALING)
        [os.write(memory, bytes([number]) * (1 << 20)) for number in range(4)]
        fcntl.fcntl(memory, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SHRINK)
        port.call(server, b"", memory)
        assert fails(PermissionError, os.pwrite, memory, b"x", 0) and os.pread(memory, 1, 0) == b"\0"


@case()
class ch2_ch4_a_slow_link_holds_up_no_other_and_each_can_be_waited_for:
    def server(client):
        slow, quick = links = take(client), take(client)
        slow.setblocking(False)
        while select.select([], [slow], [], 0.2)[1]:
            slow.send(bytes(30_000))
        quick.send(b"question")
        assert select.select(links, [], [])[0] == [quick] and not select.select([slow], [], [], 0)[0]
        assert select.select([quick], [quick], [])[:2] == ([quick], [quick]) and quick.recv(9) == b"answer"
        quick.close()
        assert select.select([slow], [slow], [])[:2] == ([], [slow])

    def client(server):
        (slow, their_slow), (quick, their_quick) = port.link(), port.link()
        give(server, their_slow), give(server, their_quick)
        assert quick.recv(9) == b"question" and quick.send(b"answer") and quick.recv(9) == b""
        assert set(iter(lambda: slow.recv(1 << 16), b"")) == {bytes(30_000)}


play()
