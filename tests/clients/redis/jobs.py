"""Runs frameworks/jobs_*, which use a job queue with its default settings.

With `produce`, such a program queues a job for each line of its input and prints "queued NAME" or "failed NAME". With
`work`, it appends the name of each job to the file $DONE.
"""

import os
import threading

from support.cluster import background


class Round:
    """A producer that first queues a backlog and then sends steadily, and a worker."""

    def __init__(self, cluster, program, name, producer_url, worker_url, backlog=100, interval=0.1):
        self.program, self.interval = program, interval
        self.cluster, self.name, self.sent, self.ended = cluster, name, 0, threading.Event()
        self.done_file = cluster.directory / f"{name}.done"
        self.done_file.touch()
        self.producer = self.start("produce", producer_url)
        for _ in range(backlog):
            self.send()
        cluster.until("the backlog is queued", lambda: len(self.outcomes("queued")) == backlog)
        self.start("work", worker_url)
        cluster.until("the worker runs", self.done)
        self.sender = background(self.send_steadily)

    def start(self, role, url):
        env = {"REDIS_URL": url, "DONE": self.done_file}
        return self.cluster.spawn(f"{self.name}-{role}", [*self.program, role], env=os.environ | env)

    def send(self):
        self.sent += 1
        self.producer.stdin.write(f"{self.name}-{self.sent}\n".encode())

    def send_steadily(self):
        while not self.ended.wait(self.interval):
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
