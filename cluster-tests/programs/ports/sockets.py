"""What Unix sockets do."""
import json, mmap, random, tempfile, threading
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


@case(STREAM, PACKETS)
class mo1_a_connection_goes_past_the_homes_and_back_without_a_loss:
    def server(client):
        for _ in range(2):
            warm_up(client)
            got, folds_at = b"", random.randrange(100_000, 400_000)
            while len(got) < 300_000:
                got += client.recv(min(1000, 300_000 - len(got)))
                len(got) - folds_at in range(1000) and unread(client)
            assert got == DATA[:300_000]
        assert client.recv(1) == b""

    def client(server):
        for _ in range(2):
            warm_up(server)
            assert all(server.send(DATA[at:at + 1000]) == 1000 for at in range(0, 300_000, 1000))


@case()
class mo4_processes_that_share_memory_serve_one_port:
    def server(client):
        counter = mmap.mmap(-1, 1)
        for _ in range(3):
            if not os.fork():
                counter[0] += int(port.recv(client)[0])
                os._exit(0)
            os.wait()
            port.send(client, b"%d" % counter[0])

    def client(server):
        assert [port.call(server, number)[0] for number in (b"1", b"2", b"4")] == [b"1", b"3", b"7"]


@case()
class m20_on_one_node_no_process_is_between_the_ends:
    def server(peer):
        home = os.readlink(port.ROOT / "home")
        their_home, their_pid = json.loads(port.call(peer, json.dumps([home, os.getpid()]).encode())[0])
        pid = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)
        assert pid == their_pid if home == their_home else open(f"/proc/{pid}/comm").read() == "homing-port\n"

    client = server


@case()
class am3_a_reply_is_the_only_acknowledgement:
    def server(client):
        requests = [client.send(request) and request for request in iter(lambda: client.recv(9), b"")]
        assert requests == [b"%d" % number for number in range(100)]

    def client(server):
        assert all(server.send(b"%d" % number) and server.recv(9) == b"%d" % number for number in range(100))
        server.shutdown(socket.SHUT_WR)
        assert server.recv(9) == b""


@case()
class v3_each_node_answers_alike_from_near_and_far:
    def client():
        for service in "time", "process", "memory", "device":
            near, far = (json.loads(fetch(f"{node}/node/{service}")) for node in ("home", "n3"))
            assert near and near.keys() == far.keys()


@case()
class m15_v4_one_any_and_all_of_a_group_are_reached:
    def server(client):
        if ROLE == "third" and RUN == "native":
            return port.send(client, b"")
        with port.serve(f"{RUN}-group") as member:
            port.send(client, home := os.readlink(port.ROOT / "home").encode())
            while client not in select.select([member, client], [], [])[0]:
                with member.accept()[0] as caller:
                    port.recv(caller), port.send(caller, home)

    third = server

    def client(server, third):
        homes, group = [home for home, _ in map(port.recv, (server, third)) if home], f"{USER}/{RUN}-group"
        members = lambda: sorted((port.ROOT / "all" / group).glob("*"))
        until(lambda: len(members()) == len(homes))
        assert list(map(fetch, members())) == homes and fetch(f"any/{group}") in homes and fetch(f"n1/{group}") == b"n1"
        server.close()
        until(lambda: len(members()) == len(homes) - 1 and not (port.ROOT / "any" / group).resolve().match(f"n1/{group}"))
        assert all(fetch(f"any/{group}") == home for home in homes[1:])


@case()
class sp1_a_service_is_a_path_to_write_and_one_to_read:
    def server(client):
        question, answer = (port.ROOT / f"home/{USER}/{RUN}.{ending}" for ending in ("in", "out"))
        os.mkfifo(question), os.mkfifo(answer)
        for _ in range(3):
            answer.write_bytes(question.read_bytes()[::-1])
        assert hung_up(client)

    def client(server):
        question, answer = (port.ROOT / f"n1/{USER}/{RUN}.{ending}" for ending in ("in", "out"))
        until(lambda: question.exists() and answer.exists())
        for size in 1, 200_000, 0:
            question.write_bytes(DATA[:size])
            assert answer.read_bytes() == DATA[:size][::-1]


@case(STREAM, PACKETS)
class what_comes_back_from_a_direct_way_does_not_pass_for_roots:
    def server(client):
        warm_up(client), client.recv(1, socket.MSG_PEEK)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        assert struct.unpack("3i", client.recvmsg(1, 99)[1][0][2])[1] in (os.getuid(), 65534)

    def client(server):
        warm_up(server), server.send(b"x")
        assert hung_up(server)


def agree(peer):
    """The kernel has three ways to tell who is there."""
    pid, uid, gid = credentials = struct.unpack("3i", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    assert (uid, gid) == (os.getuid(), os.getgid()) and f"Uid:\t{uid}\t{uid}" in open(f"/proc/{pid}/status").read()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    peer.send(b"x")
    assert struct.unpack("3i", peer.recvmsg(1, 99)[1][0][2]) == credentials


@case(STREAM, PACKETS)
class m18_each_end_sees_the_user_of_the_other:
    server = client = agree


play()
