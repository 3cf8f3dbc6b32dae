"""MOSIX: two programs that have both moved talk as before, and soon without the detours through their homes.

Without an argument it is the server; with that server's port, HOME/USER/mosix, the client.
"""
import os, sys, time
import port


def server():
    client = port.serve("mosix").accept()[0]
    while number := client.recv(99):
        client.send(b"%d" % int(number) ** 2)


def writes_at_home():
    with open("/proc/self/io") as counters:
        return next(line for line in counters if line.startswith("syscw"))


def talk(server):
    """Returns the sum of a hundred answers, and whether home's kernel has seen any of the questions."""
    before = writes_at_home()
    answers = [os.write(server.fileno(), b"%d" % number) and int(server.recv(99)) for number in range(100)]
    return sum(answers), "through home" if writes_at_home() != before else "direct"


def client(name):
    server = port.to(name)
    print(*talk(server))
    input("Move both ends, then press Enter\n")
    deadline = time.monotonic() + 30
    while (result := talk(server))[1] != "direct" and time.monotonic() < deadline:
        pass
    print(*result)


client(sys.argv[1]) if sys.argv[1:] else server()
