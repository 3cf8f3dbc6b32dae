"""The programs of tests/ports/shares.rs: python3 shares.py FUNCTION [PORT]..."""
import fcntl
import os
import resource
import socket
import struct
import sys

import port

resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
WAITING = 1024


def unix(kind=socket.SOCK_STREAM):
    end = socket.socket(socket.AF_UNIX, kind)
    end.settimeout(50)
    return end


def bound(name, kind):
    end = socket.socket(socket.AF_UNIX, kind)
    end.bind(str(port.ROOT / name))
    os.chmod(port.ROOT / name, 0o666)
    return end


def hold(name):
    """Greets each client and keeps its connection."""
    listener, clients = bound(name, socket.SOCK_STREAM), []
    listener.listen(4096)
    while True:
        clients.append(listener.accept()[0])
        try:
            clients[-1].send(b"!")
        except OSError:
            pass


def serve_groups(directory):
    """Has one port for each of its groups."""
    listeners = []
    for gid in os.getgroups():
        listeners.append(bound(f"{directory}/g{gid}", socket.SOCK_STREAM))
        os.chown(port.ROOT / directory / f"g{gid}", -1, gid)
        listeners[-1].listen()
    input()


def connect_all(name, share):
    """Opens as many connections as its share has, and one more that has to wait."""
    ends = [unix() for _ in range(int(share) + 1)]
    for end in ends:
        end.connect(str(port.ROOT / name))
        assert end is ends[-1] or end.recv(1)
    input(f"{share} connections\n")


def ask_all(name):
    """The same for a port that answers calls."""
    ends = []
    try:
        while len(ends) < 100:
            end = port.to(name)
            port.call(end, b"")
            ends.append(end)
    except (OSError, EOFError):
        pass
    input(f"{len(ends)} connections\n")


def linger(stream, datagrams):
    """Sends a socket whose close takes an hour to each socket of the node's agent and relay, which are stopped meanwhile."""
    with open("/proc/net/unix") as table:
        abstract = {"\0" + line.split("@")[1].strip() for line in table if "@homing-ways" in line}
    assert abstract
    targets = [(socket.SOCK_STREAM, path) for path in [port.ROOT.parent / "agent.sock", port.ROOT / ".relay", *abstract]]
    targets += [(socket.SOCK_STREAM, port.ROOT / stream), (socket.SOCK_DGRAM, port.ROOT / datagrams)]
    sink = socket.create_server(("127.0.0.1", 0))
    for kind, address in targets:
        slow = socket.create_connection(sink.getsockname())
        slow.setblocking(False)
        try:
            while slow.send(bytes(1 << 16)):
                pass
        except BlockingIOError:
            pass
        with unix(kind) as end, slow:
            end.connect(str(address))
            try:
                socket.send_fds(end, [b"x"], [slow.fileno()])
            except PermissionError:
                continue
            slow.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 3600))
    input("sent\n")


def measure(name):
    """Replies with the size of a memfd, the memory that it takes, and its bytes that are not zero."""
    listener = bound(name, socket.SOCK_SEQPACKET)
    listener.listen()
    client = listener.accept()[0]
    memory = port.recv(client)[1][0]
    size, blocks = os.fstat(memory).st_size, os.fstat(memory).st_blocks
    content = os.pread(memory, size, 0)
    port.send(client, f"{size} {blocks * 512 <= 2 << 20} {content.find(b'x')} {content.strip(bytes(1))}".encode())


def send_sparse(name):
    memory = os.memfd_create("sparse", os.MFD_ALLOW_SEALING)
    os.ftruncate(memory, 8 << 20)
    os.pwrite(memory, b"x", 5_000_000)
    fcntl.fcntl(memory, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SHRINK)
    print(port.call(port.to(name), b"", memory)[0].decode())


def answer_late(name):
    """Replies only when all clients wait."""
    server, senders = bound(name, socket.SOCK_DGRAM), []
    while len(senders) < WAITING:
        request, sender = server.recvfrom(9)
        senders += [sender] * (request == b"ask")
    for sender in senders:
        server.sendto(b"ok", sender)
    input()


def ask_late(name):
    """Sends from sockets that are closed at once, and then from as many as may wait for a reply, which stays unread."""
    def send(request):
        end = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        end.bind("")
        end.sendto(request, str(port.ROOT / name))
        end.settimeout(50)
        return end

    for _ in range(100):
        send(b"note").close()
    ends = [send(b"ask") for _ in range(WAITING)]
    print(sum(end.recv(9, socket.MSG_PEEK) == b"ok" for end in ends))


globals()[sys.argv[1]](*sys.argv[2:])
