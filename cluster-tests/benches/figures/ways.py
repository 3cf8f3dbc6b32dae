"""Prints one figure for ways.rs: MB/s of a pipeline, or microseconds for a request to redis."""
import hashlib, os, socket, subprocess, sys, time

HOMING, LOAD, HOW, MEBIBYTES = *sys.argv[1:4], int(sys.argv[4])
if HOW == "forwarded":
    MEBIBYTES //= 8
STAGES = {
    "tools": ["yes", f"head -c {MEBIBYTES}M", "sha256sum"],
    "blocks": [
        f"perl -e '$b = qq(y\\n) x 32768; syswrite STDOUT, $b for 1..{MEBIBYTES * 16}'",
        "cat",
        "python3 -Sc 'import hashlib; print(hashlib.file_digest(open(0, \"rb\", 0), \"sha256\").hexdigest())'",
    ],
}
gate, opener = os.pipe()


def start(command, node, stdin=None):
    """It begins at its node when the gate opens."""
    script = f"echo; read -u {gate}; exec {'/tmp/traps' if HOW == 'trapped' else ''} {command}"
    process = subprocess.Popen(["bash", "-c", script], stdin=stdin, stdout=subprocess.PIPE, pass_fds=[gate])
    process.stdout.readline()
    if HOW in ("direct", "forwarded"):
        subprocess.run([HOMING, "move", str(process.pid), node], check=True, stdout=subprocess.DEVNULL)
    return process


def pipeline():
    stages, expected = [], hashlib.sha256()
    for command, node in zip(STAGES[LOAD], ["n2", "n3", "n4"]):
        stages.append(start(command, node, stages[-1].stdout if stages else None))
    [stage.stdout.close() for stage in stages[:2]]
    [expected.update(b"y\n" * (1 << 19)) for _ in range(MEBIBYTES)]
    began = time.monotonic()
    os.close(opener)
    assert stages[-1].stdout.read(64).decode() == expected.hexdigest()
    print((MEBIBYTES << 20) / 1e6 / (time.monotonic() - began))
    [stage.wait() for stage in stages]


def redis():
    server = start("redis-server --port 0 --save '' --unixsocket /tmp/redis", "n2")
    os.write(opener, b"\n")
    next(line for line in server.stdout if b"ready to accept" in line.lower())
    requests = MEBIBYTES * 50
    client = start(f"redis-benchmark -s /tmp/redis -c 20 -t get -n {requests} --csv", "n2")
    os.close(opener)
    print(1e6 / float(client.communicate()[0].split()[-1].split(b'"')[3]))
    server.terminate(), server.wait()


if HOW == "forwarded":
    # No way opens at a home where a descriptor is on its way.
    one, other = socket.socketpair()
    socket.send_fds(one, [b"x"], [gate])
redis() if LOAD == "redis" else pipeline()
