"""The queues that the test keeps at n1: `none` holds no message, `three` three, `small` 64 KiB. Each case leaves them empty."""
import random, threading
from case import *


def queue(name):
    until((port.ROOT / "n1" / USER / name).exists)
    return port.to(f"n1/{USER}/{name}")


def ask(queue, request, waits=True):
    port.send(queue, request)
    waits or port.send(queue, b"cancel")
    return port.recv(queue)[0]


def put(queue, body, priority=0, waits=True):
    return ask(queue, b"put %d\n%s" % (priority, body), waits) == b"ok"


def get(queue, sender=b"", waits=True):
    reply = ask(queue, b"get " + sender, waits)
    return None if reply == b"cancelled" else ask(queue, b"done") and reply.split(b"\n", 1)[1]


def address():
    return b"%s/%d" % (os.readlink(port.ROOT / "home").encode(), os.getpid())


@case()
class m1_m2_m16_by_sender_whom_the_queue_names:
    def server(client):
        small, sender = queue("small"), port.recv(client)[0]
        assert ask(small, b"get") == ask(small, b"get") == b"message 0 %s\nfirst" % sender
        assert put(small, b"own") and get(small, address()) == b"own"
        assert (get(small), get(small), get(small, waits=False)) == (b"first", b"second", None)

    def client(server):
        assert put(queue("small"), b"first") and put(queue("small"), b"second")
        port.send(server, address())
        assert hung_up(server)


@case()
class m5_m9_without_room_a_sender_waits_for_its_receiver:
    def server(client):
        none = queue("none")
        port.recv(client)
        assert ask(none, b"get").endswith(b"by hand")
        port.call(client, b"lent")
        ask(none, b"done")

    def client(server):
        none = queue("none")
        assert not put(none, b"nobody", waits=False)
        port.send(none, b"put 0\nby hand")
        port.call(server, b"sent")
        port.send(none, b"cancel")
        assert not select.select([none], [], [], 0)[0]
        port.send(server, b"go on")
        assert port.recv(none)[0] == b"ok"


@case()
class m6_a_full_queue_aborts_or_notifies:
    def server(client):
        three = queue("three")
        port.recv(client)
        assert get(three) == b"0"
        port.recv(client)
        assert [get(three) for _ in range(3)] == [b"1", b"2", b"4"]

    def client(server):
        three = queue("three")
        assert [put(three, b"%d" % number, waits=False) for number in range(4)] == [True, True, True, False]
        port.send(three, b"put 0\n4")
        port.send(server, b"full")
        assert port.recv(three)[0] == b"ok" and not put(three, b"5", waits=False)
        port.send(server, b"full again")
        assert hung_up(server)


@case()
class m7_m13_all_that_memory_takes_comes_out_by_priority:
    def server(client):
        count, small = int(port.recv(client)[0]), queue("small")
        assert [int(get(small)) for _ in range(count)] == sorted(range(count), key=lambda number: -(number % 7))

    def client(server):
        small, count = queue("small"), 0
        while not fails(port.Refused, put, small, b"%2000d" % count, count % 7):
            count += 1
        assert count > 20
        port.send(server, b"%d" % count)
        assert hung_up(server)


@case()
class ch3_both_sides_agree_on_what_a_cancel_came_to:
    def server(client):
        none = queue("none")
        port.send(client, b" ".join(iter(lambda: get(none, waits=False) or get(none), b"end")))

    def client(server):
        none = queue("none")
        taken = [b"%d" % number for number in range(60) if put(none, b"%d" % number, waits=random.random() < 0.2)]
        assert put(none, b"end") and port.recv(server)[0].split() == taken


@case()
class m3_m21_ma7_three_messages_are_three_resources_of_many_threads:
    def client():
        three, held, sizes = queue("three"), set(), []

        def work():
            own = queue("three")
            held.add(token := get(own))
            sizes.append(len(held))
            held.remove(token)
            put(own, token)

        workers = [threading.Thread(target=work) for _ in range(10)]
        [worker.start() for worker in workers]
        assert not sizes and all(put(three, token) for token in (b"a", b"b", b"c"))
        [worker.join() for worker in workers]
        assert len(sizes) == 10 and sorted(get(three) for _ in range(3)) == [b"a", b"b", b"c"]


@case()
class mo3_a_process_is_reached_by_its_number:
    def server(client):
        mailbox = port.serve(str(os.getpid()))
        port.send(client, address())
        assert port.recv(mailbox.accept()[0])[0] == b"letter"

    def client(server):
        mailbox = port.recv(server)[0].decode()
        until(lambda: not fails(OSError, lambda: port.send(port.to(mailbox), b"letter")))


play()
