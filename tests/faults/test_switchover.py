"""A planned switchover that is interrupted at each of its steps.

A proxy in front of MinIO holds the put of one step while the fault is injected. Clients write to both clusters all the
time, so a write that the wrong cluster accepts is missing at the end.

1. After exit status 0 the standby serves, and after 1 the primary does, with every acknowledged write.
2. Once the bucket is back, the repeated command ends with one of these two, even if a member is still dead.
3. An aborted switchover does not prevent the next one.
4. A dead member that returns joins the new cluster, or stops with the old one.
"""

import re
import signal
import threading

import pytest

from faults.archive_workload import commit, names_in_all_stores

# The side that puts each step's object, and the end of its key.
STEPS = {
    "roll_call": ("command", r"/roll-call"),
    "fence": ("command", r"/attempts/\d+/fence"),
    "target": ("command", r"/attempts/\d+/target"),
    "ballot": ("command", r"/attempts/\d+/ballots/[^.]+"),
    "vote": ("command", r"/attempts/\d+/ballots/.+\.vote"),
    "end": ("command", r"/end"),
    "first_write": ("standby", r"/serving"),
}
# The exit statuses of `triune promote`.
SWITCHED = 0
ABORTED = 1
UNFINISHED = 3
KILLED = -signal.SIGKILL

at_each_step = pytest.mark.parametrize("step", STEPS)


class HeldPut:
    """A rule that holds the matching puts until `release`."""

    def __init__(self, proxy, pattern):
        self.proxy = proxy
        self.pattern = re.compile(f"{pattern}$")
        self.requests = []
        self.released = threading.Event()
        proxy.rule = self.hold

    def hold(self, request):
        if request.kind == "PUT" and self.pattern.search(request.path):
            self.requests.append(request)
            self.released.wait()

    def let_others_pass(self):
        self.proxy.rule = lambda request: None

    def release(self):
        self.released.set()

    def has_arrived(self):
        return self.requests[0] in self.proxy.served


class Switchover:
    def __init__(self, regions):
        self.regions = regions
        self.primary = regions.primary
        self.standby = regions.standby
        regions.start_both()
        self.old_writer = regions.write_to(self.primary)
        self.new_writer = regions.write_to(self.standby)
        self.old_writer.await_progress(self.primary)
        self.command = None

    def run_until(self, step):
        """Starts the command, and returns the held put of this step."""
        side, pattern = STEPS[step]
        put = HeldPut(self.regions.proxies[side], pattern)

        def is_held():
            # The short timeout keeps a lost bucket cheap. On a slow machine it can expire before the step.
            if self.command and self.command.poll() is not None:
                assert self.regions.finish(self.command) in (ABORTED, UNFINISHED), f"no put matches {pattern}"
                self.command = None
            if not self.command:
                self.command = self.regions.start_promote("--drain", "--timeout=6s")
            return put.requests

        self.standby.until(f"the switchover reaches the step {step}", is_held)
        return put

    def finish_command(self):
        return self.regions.finish(self.command)

    def kill_command(self):
        self.command.kill()
        return self.finish_command()

    def complete(self, status):
        """Checks what the interrupted command's exit status promises, and repeats it until the standby serves."""
        if status in (UNFINISHED, KILLED):
            status = self.regions.promote("--drain")
        if status == ABORTED:
            self.check_primary_serves()
            status = self.regions.promote("--drain")
        assert status == SWITCHED
        self.check_standby_serves()

    def check_primary_serves(self):
        self.old_writer.await_progress(self.primary)
        self.old_writer.stop()
        self.check_has_all_writes(self.primary)
        assert not self.new_writer.acknowledged, "both clusters have accepted writes"
        earlier = self.old_writer.acknowledged
        self.old_writer = self.regions.write_to(self.primary)
        self.old_writer.acknowledged.update(earlier)

    def check_standby_serves(self):
        self.new_writer.await_progress(self.standby)
        self.await_primary_stopped()
        self.old_writer.stop()
        self.new_writer.stop()
        self.check_has_all_writes(self.standby)

    def await_primary_stopped(self):
        self.standby.until("the primary has stopped", lambda: not running(self.primary))

    def check_has_all_writes(self, cluster):
        acknowledged = {*self.old_writer.acknowledged, *self.new_writer.acknowledged}
        lost = acknowledged - names_in_all_stores(cluster, running(cluster)[0])
        assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged writes are lost"


def running(cluster):
    return [n for n in cluster.members if f"m{n}" in cluster.processes and cluster.processes[f"m{n}"].poll() is None]


@pytest.fixture
def switchover(new_regions):
    return Switchover(new_regions(data_groups=1))


@pytest.mark.gate
def test_command_is_killed_after_the_fence(new_regions):
    """The gate's binary cannot use S3, so this follows the command's output instead of its requests."""
    switchover = Switchover(new_regions("directory", data_groups=1))
    switchover.command = switchover.regions.start_promote("--drain")
    for line in switchover.command.stdout:
        print(line, end="")
        if "step 3 of" in line:
            break
    else:
        pytest.fail("the command has not reached step 3")
    switchover.complete(switchover.kill_command())


@pytest.mark.long
@at_each_step
def test_command_is_killed(switchover, step):
    put = switchover.run_until(step)
    status = switchover.kill_command()
    put.release()
    switchover.standby.until("the put arrives", put.has_arrived)
    switchover.complete(status)


@pytest.mark.long
@pytest.mark.parametrize("step", ["target", "ballot", "vote"])
def test_put_of_a_killed_command_arrives_after_an_abort(switchover, step):
    put = switchover.run_until(step)
    switchover.kill_command()
    put.let_others_pass()
    assert switchover.regions.promote("--abort") == 0
    put.release()
    switchover.standby.until("the put arrives", put.has_arrived)
    switchover.complete(ABORTED)


@pytest.mark.long
def test_repeated_command_without_the_bucket_is_unfinished(switchover):
    put = switchover.run_until("target")
    switchover.kill_command()
    put.proxy.is_down = True
    put.release()
    for option in ("--drain", "--abort"):
        assert switchover.regions.promote(option, "--timeout=1s") == UNFINISHED
    put.proxy.is_down = False
    switchover.complete(UNFINISHED)


@pytest.mark.long
def test_abort_is_refused_after_the_decision(switchover):
    put = switchover.run_until("end")
    status = switchover.kill_command()
    put.let_others_pass()
    assert switchover.regions.promote("--abort") != 0
    put.release()
    switchover.complete(status)


@pytest.mark.long
@at_each_step
def test_leader_of_the_primary_dies(switchover, step):
    primary = switchover.primary
    leader = primary.leader()
    put = switchover.run_until(step)
    primary.stop(f"m{leader}")
    put.release()
    switchover.complete(switchover.finish_command())

    primary.start(leader)
    switchover.await_primary_stopped()


@pytest.mark.long
@at_each_step
def test_member_of_the_standby_dies(switchover, step):
    standby = switchover.standby
    member = standby.random.choice(standby.members)
    put = switchover.run_until(step)
    standby.stop(f"m{member}")
    put.release()
    switchover.complete(switchover.finish_command())

    standby.start(member)
    standby.until("the member serves", lambda: commit(standby, member, "returned"))


@pytest.mark.long
@at_each_step
@pytest.mark.parametrize("side", ["primary", "standby", "command"])
def test_bucket_is_lost(switchover, side, step):
    proxy = switchover.regions.proxies[side]
    put = switchover.run_until(step)
    proxy.is_down = True
    put.release()
    status = switchover.finish_command()
    if status == SWITCHED:
        # A primary without the bucket still runs, and must reject its clients meanwhile.
        switchover.new_writer.await_progress(switchover.standby)
    proxy.is_down = False
    switchover.complete(status)
