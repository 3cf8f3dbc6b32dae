"""Plays one role of the cases in a file: python3 FILE ROLE RUN [CASE], once a line comes on standard input.

A case is a class with a function for each role that it has. The client gets a connection to the server, and one to
the third if there is one. All of them assert what the kernel does on one machine.
"""
import fcntl, os, select, socket, struct, sys, termios, time
import port

ROLE, RUN = sys.argv[1:3]
USER = os.environ["USER"]
STREAM, PACKETS, DATAGRAMS = KINDS = socket.SOCK_STREAM, socket.SOCK_SEQPACKET, socket.SOCK_DGRAM
CASES = []


def case(*kinds):
    return lambda roles: CASES.extend((roles, kind) for kind in kinds or [PACKETS])


def until(condition):
    deadline = time.monotonic() + 50
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def fails(errors, call, *args):
    try:
        call(*args)
    except errors:
        return True


def hung_up(end):
    poll = select.poll()
    poll.register(end, 0)
    return poll.poll(50_000)


def give(connection, *rights):
    port.send(connection, b"", *rights)
    for right in rights:
        os.close(right) if isinstance(right, int) else right.close()


def take(connection):
    return socket.socket(fileno=port.recv(connection)[1][0])


def writes_at_home():
    with open("/proc/self/io") as counters:
        return int(counters.read().split("syscw:")[1].split()[0])


def warm_up(reader, writer=None, wait=lambda: True):
    """Talks until no write of either side reaches home, where both are away and stay there."""
    reader, writer = (end if isinstance(end, int) else end.fileno() for end in (reader, writer or reader))

    def exchange(word):
        return os.write(writer, word) and wait() and os.read(reader, 1)

    def is_direct():
        before = writes_at_home()
        assert all(exchange(b".") == b"." for _ in range(60))
        own = b"y" if writes_at_home() == before or "guest" not in RUN else b"n"
        return exchange(own) == own == b"y"

    until(is_direct)


def unread(end):
    """A call that folds the way."""
    return struct.unpack("i", fcntl.ioctl(end, termios.FIONREAD, bytes(4)))[0]


def name(role, kind):
    return f"{USER}/{RUN}-{role}-{kind:d}"


def connect(role, kind):
    connection = socket.socket(socket.AF_UNIX, kind)
    until(lambda: connection.connect_ex(str(port.ROOT / "any" / name(role, kind))) == 0)
    return connection


def fetch(path):
    """The reply of a port that has just been made."""
    until((port.ROOT / path).exists)
    return port.call(port.to(path), b"")[0]


def play():
    own = {kind: socket.socket(socket.AF_UNIX, kind) for kind in KINDS if ROLE != "client"}
    for kind, listener in own.items():
        listener.bind(str(port.ROOT / "home" / name(ROLE, kind)))
        kind == DATAGRAMS or listener.listen()
    input("ready\n")
    for roles, kind in CASES:
        if not hasattr(roles, ROLE) or sys.argv[3:] not in ([], [roles.__name__]):
            continue
        print(roles.__name__, kind.name, flush=True)
        if ROLE == "client":
            ends = [connect(role, kind) for role in ("server", "third") if hasattr(roles, role)]
        else:
            ends = [own[kind].dup() if kind == DATAGRAMS else own[kind].accept()[0]]
        for end in ends * (kind != DATAGRAMS):
            # So that no connection overtakes that of the case before.
            end.recv(1) if ROLE == "client" else end.send(b"!")
        getattr(roles, ROLE)(*ends)
        for end in ends:
            end.close()
    print("done", flush=True)
    sys.stdin.read()
