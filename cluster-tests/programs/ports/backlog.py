"""Servers and clients for tests/ports/backlog.rs: backlog.py ROLE PATH [NUMBER...]"""
import concurrent.futures
import itertools
import os
import resource
import select
import socket
import sys
import time


def listen(path, backlog=4096):
    return socket.create_server(path, family=socket.AF_UNIX, backlog=backlog)


def connect(path):
    client = socket.socket(socket.AF_UNIX)
    client.connect(path)
    return client


def collect(path, count):
    """Accepts nothing until a line comes on standard input."""
    server = listen(path, 4)
    input()
    assert sorted(int(server.accept()[0].makefile().read()) for _ in range(count)) == list(range(count))
    print("all arrived")


def send(path, first, end):
    for number in range(first, end):
        with connect(path) as client:
            client.sendall(b"%d" % number)


def greet(path):
    os.umask(0)
    server, clients = listen(path), []
    while True:
        clients.append(server.accept()[0])
        clients[-1].sendall(b"0")


def hold(path, count):
    clients = [connect(path) for _ in range(count)]
    print("connected", len(clients))
    input()


def call(path):
    with connect(path) as client:
        return int(client.recv(16))


def replace(path):
    """Renames a new socket over the old one again and again, and answers with its generation."""
    def answer(timeout):
        if select.select([server], [], [], timeout)[0]:
            server.accept()[0].sendall(b"%d" % generation)

    server = listen(path)
    input()
    for generation in itertools.count():
        until = time.monotonic() + 0.03
        while time.monotonic() < until:
            answer(0.01)
        new = listen(path + ".new")
        os.rename(path + ".new", path)
        # Refuses further connections; those in the backlog are still served.
        server.shutdown(socket.SHUT_RD)
        try:
            while True:
                answer(0)
        except OSError:
            server.close()
        server = new


def follow(path, generations):
    def client(_):
        last = call(path) + generations
        while call(path) < last:
            pass

    list(concurrent.futures.ThreadPoolExecutor(8).map(client, range(8)))


resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
globals()[sys.argv[1]](sys.argv[2], *map(int, sys.argv[3:]))
