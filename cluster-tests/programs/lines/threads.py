"""Threads that compute, wait for each other and read clocks, one line for each number: `threads.py LINES FILE [PAUSE]` writes
as many lines, or until there is that file, and sleeps for PAUSE seconds after each."""
import os
import queue
import sys
import threading
import time

WORKERS = 3
MODULUS = (1 << 61) - 1


def work(orders, answers):
    """Computes what it is asked for, and looks at the clock meanwhile."""
    while (number := orders.get()) is not None:
        last, total = time.monotonic(), number
        for step in range(2000):
            total = (total * 6364136223846793005 + step) % MODULUS
            now = time.monotonic()
            if now < last:
                print(f"wrong: the clock went from {last} to {now}", flush=True)
                os._exit(1)
            last = now
        answers.put(total)


lines, enough = int(sys.argv[1]), sys.argv[2]
pause_s = float(sys.argv[3]) if sys.argv[3:] else 0.002
orders, answers = queue.Queue(), queue.Queue()
workers = [threading.Thread(target=work, args=(orders, answers)) for _ in range(WORKERS)]
for worker in workers:
    worker.start()
for line in range(1, lines + 1):
    for worker in range(WORKERS):
        orders.put(line * WORKERS + worker)
    print(line, sum(answers.get(timeout=600) for _ in workers) % MODULUS, flush=True)
    time.sleep(pause_s)
    if os.path.exists(enough):
        break
for worker in workers:
    orders.put(None)
for worker in workers:
    worker.join()
print("end")
