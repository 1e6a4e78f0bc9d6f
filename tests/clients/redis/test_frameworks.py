"""Usage: job_queues.py GROUPS FRAMEWORK DIRECTORY

Kills and pauses the leader while a job queue has a backlog and its producer and its worker are running. Neither the
members nor the URL choose a database. Every job that was queued without an error must run. `scripts/redis-frameworks` runs it.

A framework's program is in ../clients/redis/frameworks. With `produce`, it queues a job for each line of its input and
prints "queued NAME" or "failed NAME". With `work`, it appends the name of each job to the file $DONE.
"""

import os
import sys
import threading
from pathlib import Path

from cluster import FAULT_SECONDS, Cluster, background

PROGRAMS = Path(__file__).resolve().parent.parent / "clients/redis/frameworks"
BACKLOG = 100
# The fault, then the members of the producer and of the worker, counted from the leader.
ROUNDS = [("kill", 0, 1), ("pause", 0, 1), ("pause", 1, 0)]


class Round:
    def __init__(self, cluster, name, producer_at, worker_at):
        self.cluster, self.name, self.sent, self.ended = cluster, name, 0, threading.Event()
        self.done_file = cluster.directory / f"{name}.done"
        self.done_file.touch()
        self.producer = self.start("produce", producer_at)
        for _ in range(BACKLOG):
            self.send()
        cluster.until("the backlog is queued", lambda: len(self.outcomes("queued")) == BACKLOG)
        self.start("work", worker_at)
        cluster.until("the worker runs", self.done)
        self.sender = background(self.send_steadily)

    def start(self, role, member):
        url = f"redis://{self.cluster.addresses('redis')[member % 3]}"
        env = {"REDIS_URL": url, "DONE": self.done_file, "PYTHONPATH": HOME, "NODE_PATH": f"{HOME}/node_modules"}
        python = [sys.executable, "-B", PROGRAMS / f"jobs_{FRAMEWORK}.py"]
        program = ["node", PROGRAMS / "jobs_bullmq.js"] if FRAMEWORK == "bullmq" else python
        return self.cluster.spawn(f"{self.name}-{role}", [*program, role], env=os.environ | env)

    def send(self):
        self.sent += 1
        self.producer.stdin.write(f"{self.name}-{self.sent}\n".encode())

    def send_steadily(self):
        while not self.ended.wait(0.1):
            self.send()

    def outcomes(self, kind):
        text = (self.cluster.directory / f"{self.name}-produce.out").read_text()
        return {line.split()[1] for line in text.split("\n")[:-1] if line.startswith(kind)}

    def done(self):
        return self.done_file.read_text().split()

    def finish(self):
        self.ended.set()
        self.sender.join()
        self.cluster.until("the producer ends", lambda: len(self.outcomes(("queued", "failed"))) == self.sent)
        queued = self.outcomes("queued")
        # The time limit applies to each job, because a busy machine can take minutes for all of them.
        while missing := queued - set(self.done()):
            self.cluster.until(f"one of {len(missing)} remaining jobs runs", lambda: missing & set(self.done()))
        # Their children end with them only after SIGTERM.
        for role in "produce", "work":
            process = self.cluster.processes.pop(f"{self.name}-{role}")
            process.terminate()
            process.wait()
        repeated = len(self.done()) - len(set(self.done()))
        return f"all {len(queued)} jobs ran, {repeated} of them twice; {self.sent - len(queued)} could not be queued"


GROUPS, FRAMEWORK, HOME = sys.argv[1:]
with Cluster(["--listeners=redis,admin", f"--groups={GROUPS}"], proxied=False) as cluster:
    cluster.start_all()
    for number, (fault, producer, worker) in enumerate(ROUNDS):
        leader = cluster.leader()
        jobs = Round(cluster, f"round{number}", leader + producer, leader + worker)
        waiting = len(jobs.outcomes("queued")) - len(jobs.done())
        cluster.inject(fault, [leader], FAULT_SECONDS[1])
        cluster.await_service()
        print(f"{fault} of the leader with {waiting} jobs waiting: {jobs.finish()}", flush=True)
