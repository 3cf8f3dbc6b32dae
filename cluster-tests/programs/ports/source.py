"""The first stage of a pipeline. It writes slowly, does what each line of its input says, and tells the sum of all with b for a."""
import hashlib, os, select, sys

total, pause, orders = hashlib.sha256(), 0.002, select.poll()
orders.register(0, select.POLLIN)


def write(data):
    total.update(data.replace(b"a", b"b"))
    while data:
        data = data[os.write(1, data):]


print("ready", file=sys.stderr)
line = True
while line:
    if not orders.poll(pause and pause * 1000):
        write(os.urandom(4096))
        continue
    match (line := sys.stdin.readline()).split():
        case "pour", mebibytes:
            [write(os.urandom(1 << 20)) for _ in range(int(mebibytes))]
        case "lines", count:
            [write(b"%9d\n" % number) for number in range(int(count))]
        case "count", word:
            total.update(word.encode() + b"\n")
        case ["rest"]:
            pause = None
    os.write(2, f"sum {total.hexdigest()}\ndid {line}\n".encode())
