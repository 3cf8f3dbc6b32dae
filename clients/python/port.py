"""Messages, rights and calls over the ports of homing; docs/reference/port-clients.md has the format.

A port is a socket.socket; a right that is received is a descriptor: socket.socket(fileno=right), or open(right).
"""
import errno, fcntl, os, pathlib, socket

ROOT = pathlib.Path(os.environ.get("HOMING_RUN_DIR", "/run/homing"), "port")
INLINE, RIGHTS_MAX = 65536, 253


class Refused(Exception):
    """The server has answered with an error."""


def to(name):
    """Connects to HOME/NAME."""
    port = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    port.connect(str(ROOT / name))
    return port


def serve(name):
    """Listens at NAME in the directory of this user, in place of a server that is dead."""
    path = ROOT / f".user-{os.geteuid()}" / name
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        if probe.connect_ex(str(path)) == errno.ECONNREFUSED and path.is_socket():
            path.unlink()
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(str(path))
    listener.listen(socket.SOMAXCONN)
    return listener


def link():
    """Two ends without a name, to be given away."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def send(port, body, *rights):
    """Sends one message. Whoever gives a right away closes his own copy."""
    rights = [right if isinstance(right, int) else right.fileno() for right in rights]
    if len(body) < INLINE:
        socket.send_fds(port, [b"m", body], rights) if rights else port.sendmsg([b"m", body])
        return
    with open(os.memfd_create("body", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING), "wb") as memory:
        memory.write(body)
        memory.flush()
        fcntl.fcntl(memory, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SHRINK)
        socket.send_fds(port, [b"M"], rights + [memory.fileno()])


def refuse(port, why):
    """Answers a request with an error."""
    port.send(b"e" + why.encode()[:INLINE - 1])


def recv(port):
    """Returns body and rights; raises EOFError when the last copy of the other end is closed."""
    message, rights, flags, _ = socket.recv_fds(port, INLINE, RIGHTS_MAX)
    form = None if flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC) else message[:1]
    for right in rights:
        os.set_inheritable(right, False)
    if form == b"m":
        return message[1:], rights
    if form == b"M" and rights:
        with open(rights.pop(), "rb") as memory:
            memory.seek(0)
            return memory.read(), rights
    for right in rights:
        os.close(right)
    if form == b"e":
        raise Refused(message[1:].decode(errors="replace"))
    raise EOFError if form == b"" else OSError(errno.EBADMSG, "a message is cut, or of another format")


def call(port, body, *rights):
    """Sends a request and waits for its reply."""
    send(port, body, *rights)
    return recv(port)
