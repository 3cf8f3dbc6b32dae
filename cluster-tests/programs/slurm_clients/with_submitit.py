"""Runs an array, a job that fails, and a job that is checkpointed and requeued at its time limit."""

import os
import signal
import subprocess
import time

import submitit


def migrate(node):
    return subprocess.check_output(["sh", "migrate.sh", node], text=True).strip()


def square(number):
    return migrate(f"n{number}"), number * number


def fail():
    raise ValueError("bad sample")


class Training:
    """Works until the time limit interrupts it, and finishes when it is resumed from its checkpoint."""

    def __init__(self):
        self.attempts = []

    def __call__(self):
        self.attempts.append(os.environ["SLURM_JOB_ID"])
        if len(self.attempts) == 1:
            migrate("n2")
            while True:
                signal.pause()
        return self.attempts

    def checkpoint(self):
        return submitit.helpers.DelayedSubmission(self)


executor = submitit.AutoExecutor(folder="logs")
print("executor:", executor.cluster)
# The warning comes 15 s after the start.
executor.update_parameters(timeout_min=1, mem_gb=0.1, slurm_signal_delay_s=45)
training = executor.submit(Training())

executor.update_parameters(timeout_min=10, slurm_signal_delay_s=90)
squares = executor.map_array(square, [1, 2, 3])
failing = executor.submit(fail)

print("squares:", [job.result() for job in squares])
try:
    failing.result()
except submitit.core.utils.FailedJobError as error:
    print("failed with:", "ValueError: bad sample" if "ValueError: bad sample" in str(error) else error)
print("attempts of job", training.job_id, "ran as:", training.result())
print("timed out:", "this job is timed-out" in training.stderr())

# A job writes its result before it exits.
jobs = [training, *squares, failing]
while any(job.get_info(mode="force")["State"] == "RUNNING" for job in jobs):
    time.sleep(0.1)
print("states:", *(f"{job.job_id}={job.state}" for job in jobs))
