# shellcheck shell=bash
# A pool of four workers whose tasks compute for three seconds each.
prepare() {
    cat >tasks.py <<'END'
import hashlib
import multiprocessing
import time


def digest(number):
    end = time.monotonic() + 3
    while time.monotonic() < end:
        result = hashlib.pbkdf2_hmac("sha256", b"%d" % number, b"", 1000)
    return result.hex()


with multiprocessing.Pool(4) as pool:
    print(*pool.imap(digest, range(12)), sep="\n")
END
}

run() {
    python3 tasks.py
}
