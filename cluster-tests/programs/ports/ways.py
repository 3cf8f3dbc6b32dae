"""Two programs of one home, with a direct way between them if both are away. Each case begins when that is open."""
import random, signal, threading
from case import *
from select import POLLIN, POLLOUT

TURNS, BULK_MIB = (800, 8) if "HOMING_FULL" in os.environ else (250, 2)


def pipes(peer):
    """One from the peer and one to it."""
    reader, writer = os.pipe()
    give(peer, reader)
    return port.recv(peer)[1][0], writer


def pair(peer, kind):
    if ROLE == "server":
        return take(peer)
    own, theirs = socket.socketpair(socket.AF_UNIX, kind)
    give(peer, theirs)
    return own


def through_home(peer):
    """Datagram sockets have no ways."""
    return pair(peer, DATAGRAMS)


class Player:
    def __init__(self, reader, writer, bell):
        self.reader, self.writer, self.bell, self.epoll = reader, writer, bell, select.epoll()
        self.names = {writer: "writer", reader: "reader", bell.fileno(): "bell"}
        self.socket = socket.socket(fileno=os.dup(reader)) if reader == writer else None
        self.epoll.register(bell, POLLIN)
        [os.set_blocking(end, False) for end in self.names]

    def poll(self, events):
        poll = select.poll()
        [poll.register(end, events) for end in self.names]
        return poll.poll(0)

    def play(self, seed):
        chance = random.Random(seed)
        size, events = chance.randrange(1, 300), chance.choice([POLLIN, POLLOUT, POLLIN | POLLOUT, 0])
        data, parts, end = chance.randbytes(size), [bytearray(3), bytearray(0), bytearray(size)], chance.choice([self.reader, self.writer])
        named = lambda ready: sorted((self.names[end], events) for end, events in ready)
        calls = [
            lambda: os.write(self.writer, data),
            lambda: os.writev(self.writer, [data, b"", b"tail"]),
            lambda: os.read(self.reader, size),
            lambda: os.read(self.reader, 9999),
            lambda: (os.readv(self.reader, parts), parts),
            lambda: named(self.poll(events)),
            lambda: named(self.epoll.poll(0)),
            lambda: self.epoll.register(end, events),
            lambda: self.epoll.modify(end, events),
            lambda: self.epoll.unregister(end),
            lambda: self.bell.send(b"x") if size < 60 else self.bell.recv(1),
            lambda: size < 6 and unread(self.reader),
        ] + bool(self.socket) * [
            lambda: self.socket.sendmsg([data, b"tail"]),
            lambda: self.socket.recv(size, socket.MSG_PEEK),
            lambda: self.socket.recvmsg(size, 99, socket.MSG_CMSG_CLOEXEC)[:3],
        ]
        try:
            return chance.choice(calls)()
        except OSError as error:
            return error.errno


def take_turns(peer, ends, twins):
    """Calls by chance give what they have given in one process. The turn is passed through home, and then by another way."""
    bell, at_home, (from_peer, to_peer) = through_home(peer), through_home(peer), pipes(peer)
    port.send(peer, b"%d" % (seed := random.getrandbits(30)))
    seed += int(port.recv(peer)[0])
    twins = [Player(*ends, bell) for ends, bell in zip(twins, socket.socketpair(socket.AF_UNIX, DATAGRAMS))]
    # Nobody lends what an edge-triggered epoll watches.
    edges = select.epoll()
    [edges.register(twin.reader, select.EPOLLET) for twin in twins]
    expected = [twins[turn % 2].play(seed + turn) for turn in range(TURNS)]
    player, poll = Player(*ends, bell), select.poll()
    poll.register(player.reader, POLLIN)
    warm_up(from_peer, to_peer), warm_up(*ends, poll.poll)
    at_home.send(b"x"), at_home.recv(1)
    for turn, result in enumerate(expected):
        is_by_home = turn // 50 % 2
        if turn % 2 == (ROLE == "client"):
            assert (seen := player.play(seed + turn)) == result, (seed, turn, seen, result)
            os.write(at_home.fileno() if is_by_home else to_peer, b"x")
        else:
            os.read(at_home.fileno() if is_by_home else from_peer, 1)


@case()
class mo2_calls_by_chance_give_what_the_kernel_gives:
    def server(peer):
        for kind in STREAM, PACKETS:
            end, twins = pair(peer, kind), socket.socketpair(socket.AF_UNIX, kind)
            take_turns(peer, [end.fileno()] * 2, [[twin.fileno()] * 2 for twin in twins])
        (a, b), (c, d) = os.pipe(), os.pipe()
        take_turns(peer, pipes(peer), [(a, d), (c, b)])

    client = server


@case()
class bulk_goes_both_ways_through_signals_and_folds:
    def server(peer):
        data, stream = memoryview(random.Random(1).randbytes(BULK_MIB << 20)), pair(peer, STREAM)
        signal.signal(signal.SIGALRM, lambda *_: None)
        for reader, writer in pipes(peer), [stream.fileno()] * 2:
            def write(at=0):
                while at < len(data):
                    at += os.write(writer, data[at:at + random.choice([1, 4096, 5000, 70_000])])

            warm_up(reader, writer)
            signal.setitimer(signal.ITIMER_REAL, 0.005, 0.005)
            thread, at = threading.Thread(target=write), 0
            thread.start()
            while at < len(data):
                piece = os.read(reader, random.choice([1, 3000, 30_000]))
                assert piece and piece == data[at:at + len(piece)]
                at += len(piece)
                random.random() < 0.032 / BULK_MIB and unread(reader)
            thread.join()
            signal.setitimer(signal.ITIMER_REAL, 0)

    client = server


@case()
class a_write_that_waits_is_whole_although_its_way_opens_and_folds:
    def server(client):
        reader, count = pipes(client)[0], 0
        while piece := os.read(reader, 4000):
            count += len(piece)
            random.random() < 0.003 and unread(reader)
        assert count == int(port.recv(client)[0])

    def client(server):
        with open(pipes(server)[1], "wb", 0) as writer:
            written = [writer.write(bytes(size)) for size in (3 << 20, 200_000)]
        assert written == [3 << 20, 200_000] or "restless" in RUN
        port.send(server, b"%d" % sum(written))


@case(STREAM, PACKETS)
class a_full_way_says_so_and_has_room_when_its_reader_says_so:
    def server(client):
        beside = pair(client, PACKETS)
        warm_up(client)
        for folds in False, True:
            count = int(port.recv(beside)[0])
            assert not folds or unread(client) == count * 1000
            assert all(client.recv(1000) == b"%1000d" % number for number in range(count))
            port.send(beside, b"")
        assert hung_up(beside)

    def client(server):
        beside, poll = pair(server, PACKETS), select.poll()
        poll.register(server, POLLOUT)
        warm_up(server)
        for _ in range(2):
            count = next(n for n in range(999) if fails(BlockingIOError, server.send, b"%1000d" % n, socket.MSG_DONTWAIT))
            assert count > 80 and not poll.poll(0)
            port.call(beside, b"%d" % count)
            assert poll.poll(0)


@case(STREAM, PACKETS)
class waits_end_by_time_by_signal_and_by_home:
    def server(client):
        bell, epoll = through_home(client), select.epoll()
        epoll.register(client, POLLIN), epoll.register(bell, POLLIN)
        warm_up(client)
        began = time.monotonic()
        assert epoll.poll(0.05) == [] and time.monotonic() - began >= 0.05 - 0.01 * ("restless" in RUN)
        signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
        for wait in epoll.poll, lambda: client.recv(1):
            try:
                # Python forgets a signal that comes just before its call.
                assert fails(ZeroDivisionError, lambda: (signal.setitimer(signal.ITIMER_REAL, 0.02, 5), wait()))
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
        client.send(b"a")
        assert epoll.poll() == [(bell.fileno(), POLLIN)]
        client.send(b"b"), client.recv(1, socket.MSG_PEEK)
        assert {epoll.poll(maxevents=1)[0][0] for _ in range(9)} == {bell.fileno(), client.fileno()}

    def client(server):
        bell = through_home(server)
        warm_up(server)
        assert server.recvmsg(9) == (b"a", [], 0, server.getpeername())
        bell.send(b"x"), server.recv(1), server.send(b"never read")
        assert fails(ConnectionResetError, server.recv, 1)


@case()
class whoever_gets_an_end_goes_on_where_its_way_was:
    def server(client):
        reader, writer = pipes(client)
        for _ in range(5):
            warm_up(reader, writer)
            port.recv(client)
            assert os.read(reader, 99) == b"first second"
            port.send(client, b"")
        assert os.read(reader, 1) == b""

    def client(server):
        reader, writer = pipes(server)

        def write_to(copy):
            os.write(copy, b"second"), os.close(copy)

        def sent():
            one, other = port.link()
            port.send(one, b"", writer)
            return port.recv(other)[1][0]

        for heir in [
            lambda: os.wait() if os.fork() else (write_to(writer), os._exit(0)),
            lambda: write_to(os.dup(writer)),
            lambda: write_to(os.open(f"/dev/fd/{writer}", os.O_WRONLY)),
            lambda: write_to(sent()),
            lambda: (os.write(writer, b"second"), os.dup2(reader, writer)),
        ]:
            warm_up(reader, writer)
            os.write(writer, b"first "), heir(), port.call(server, b"")


@case()
class who_has_waited_for_a_death_sees_the_last_bytes_and_the_end:
    def client():
        for last_word in lambda: os._exit(0), lambda: os.kill(os.getpid(), signal.SIGKILL):
            own, theirs = socket.socketpair()
            if not os.fork():
                own.close(), warm_up(theirs), theirs.send(b"last"), last_word()
            theirs.close(), warm_up(own), os.wait()
            assert fails(BrokenPipeError, own.send, b"x")
            assert [own.recv(9, socket.MSG_DONTWAIT) for _ in range(2)] == [b"last", b""]


play()
