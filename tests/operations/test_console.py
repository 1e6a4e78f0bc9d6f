"""Uses the web console in headless Chromium, as an operator would."""

import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import time
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from playwright.sync_api import expect, sync_playwright

from support import install
from support.cluster import MEMBERS, TIMEOUT_SECONDS
from support.redis_client import connect

pytestmark = [pytest.mark.long, pytest.mark.timed]

MARKUP = "<script>document.title='ran'</script><b id=stored>"
TOPICS = 10_000
expect.set_options(timeout=30_000)


def run(*command, **options):
    return subprocess.run(
        command, check=True, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, **options
    ).stdout


def etcdctl(cluster, *words, **options):
    return run("etcdctl", "--endpoints", cluster.addresses("etcd")[0], "--user=root:secret", *words, **options)


def redis(cluster, program, *words):
    return run(program, "-p", str(cluster.ports[0]["redis"]), *words)


class Tab:
    """One browser tab. It fails if a page loads anything from elsewhere, or if a script fails."""

    def __init__(self, browser, screenshots, cluster, member, user=None, scheme="light"):
        self.screenshots = screenshots
        self.origin, self.errors = f"http://{cluster.addresses('admin')[member]}/", []
        login = user and {"username": user, "password": "secret"}
        self.page = browser.new_page(
            http_credentials=login, color_scheme=scheme, viewport={"width": 1280, "height": 720}
        )
        self.page.on("request", lambda it: it.url.startswith(self.origin) or self.errors.append(it.url))
        self.page.on("pageerror", lambda error: self.errors.append(error))
        self.page.on("console", lambda it: "Content Security Policy" in it.text and self.errors.append(it.text))

    def open(self, path, *texts, status=200):
        assert self.page.goto(self.origin + path).status == status, self.page.inner_text("body")
        self.sees(*texts)

    def sees(self, *texts):
        for text in texts:
            expect(self.page.locator("body")).to_contain_text(text)
        assert not self.errors, self.errors
        assert self.page.title() != "ran", self.errors
        assert not self.page.locator("#stored").count(), self.errors

    def tab_to(self, text):
        """Uses only the keyboard."""
        for _ in range(40):
            self.page.keyboard.press("Tab")
            if self.focus().startswith(text):
                return
        raise AssertionError(f"the keyboard does not reach {text}")

    def focus(self):
        return self.page.evaluate("(document.activeElement.closest('label') ?? document.activeElement).innerText")

    def enter(self, text=""):
        self.page.keyboard.type(text)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")

    def first_cells(self):
        return self.page.locator("#content tr td:first-child").all_inner_texts()

    def screenshot(self, name):
        if self.screenshots:
            self.page.screenshot(path=self.screenshots / f"{name}.png", full_page=True)


@pytest.fixture
def visit(cluster, pytestconfig):
    """A function that opens a browser tab for a member, optionally as a user."""
    install.programs("chromium")
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser,
    ):
        yield partial(Tab, browser, pytestconfig.getoption("screenshots"), cluster)


def create_topics(cluster):
    servers = {"bootstrap.servers": ",".join(cluster.addresses("kafka"))}
    admin, orders = AdminClient(servers), NewTopic("orders", 3, config={"retention.ms": "86400000"})
    topics = [orders, *(NewTopic(f"topic{n}", 1) for n in range(TOPICS))]
    for first in range(0, len(topics), 500):
        for created in admin.create_topics(topics[first : first + 500], request_timeout=TIMEOUT_SECONDS).values():
            created.result()
    return servers


def fill(cluster, postgres):
    servers = create_topics(cluster)
    producer = Producer(servers | {"transactional.id": "shop", "compression.type": "lz4"})
    producer.init_transactions()
    for values, end in (
        ([f"order {n}" for n in range(300)], producer.commit_transaction),
        (["aborted"], producer.abort_transaction),
    ):
        producer.begin_transaction()
        for value in *values, MARKUP:
            producer.produce("orders", value, key=MARKUP, partition=0, headers={MARKUP: b"\xff"})
        producer.flush()
        end()
    for group, offset in ("audit", 290), ("billing", 7), (MARKUP, 200):
        consumer = Consumer(servers | {"group.id": group})
        consumer.commit(offsets=[TopicPartition("orders", 0, offset)], asynchronous=False)
        consumer.close()
    redis(cluster, "redis-cli", "hset", "order:1", "state", "paid")
    redis(cluster, "redis-cli", "expire", "order:1", "36000")
    redis(cluster, "redis-cli", "-n", "9", "set", "session", "1")
    etcdctl(cluster, "txn", input="\n" + "".join(f"put order/{n:03} paid\n" for n in range(120)) + "\n\n")
    etcdctl(cluster, "put", f"private/{MARKUP}", MARKUP)
    postgres.sql("SELECT triune.publish('topic1', 'key', 'value')")
    postgres.sql("SELECT triune.publish('topic1', 'key', 'value', partition => 999)")


def add_users(cluster):
    grants = "--prefix order/", ".triune/mq/orders", ".triune/group/audit", ".triune/cache/*/order:*"
    lines = ["role add shop", "role add monitor", *(f"role grant-permission shop read {grant}" for grant in grants)]
    for user, role in ("root", "root"), ("anna", "shop"), ("watcher", "monitor"):
        lines += [f"user add {user}:secret", f"user grant-role {user} {role}"]
    # A source waits until there is a user with its name and a role.
    lines += ["user add shop --no-password", "user grant-role shop shop"]
    for line in *lines, "auth enable":
        etcdctl(cluster, *line.split())


def check_overview(root):
    root.open("", "triune source retry shop", "is the leader in term")
    expect(root.page.locator(".problem strong")).to_have_text(["The source shop has rejected transactions"])
    expect(root.page.locator("#members")).to_contain_text(re.compile(r"(follower.* ms.*GiB.*){2}"))
    for plot in root.page.get_by_role("img").all():
        # A rate needs two samples, which a cluster that has just started does not have.
        expect(plot.locator("polyline[stroke-width='2'], circle").first).to_be_attached()
    root.page.get_by_role("img").last.hover()
    expect(root.page.locator("#tip")).to_contain_text(re.compile(r"UTC\s+(m\d +p99 .* ms|none)"))
    root.screenshot("cluster")


def check_queue(root):
    root.tab_to("Topics")
    root.enter()
    root.sees("1 to 100 of 10,001")
    root.tab_to("Name contains")
    root.enter("topic9999")
    assert root.first_cells() == ["topic9999"]
    root.open("topics?skip=10000", "topic9999")
    root.open("topics")
    root.screenshot("topics")

    root.tab_to("Consumer groups")
    root.enter()
    assert root.first_cells() == ["billing", MARKUP, "audit"]
    root.screenshot("consumer-groups")
    root.tab_to("billing")
    # An update keeps the focus.
    old = root.page.query_selector("#content table")
    old.wait_for_element_state("hidden")
    root.enter()
    root.screenshot("consumer-group")
    root.tab_to("7")
    root.enter()
    root.sees("order 7", "order 26", "retention.ms=86400000")
    root.open("topic?name=orders", "order 299", MARKUP, "\\xff")
    assert "aborted" not in root.page.inner_text("main")
    root.screenshot("topic")
    root.page.get_by_label("Contains text").fill("order ")
    root.page.get_by_role("button", name="Search").click()
    root.sees("Found 50 among")
    root.page.get_by_role("link", name="Continue").click()
    expect(root.page.locator("#records tbody tr")).to_have_count(100)
    root.screenshot("search")
    root.open("topic?name=orders&partition=3", "does not exist")
    root.open("topic?name=orders&partition=0&offset=9223372036854775807", "No committed records")
    root.open(f"topic?name={MARKUP}", "does not exist", status=404)


def check_other_stores(cluster, root):
    root.open("keys?prefix=order/", "100 of 120 keys")
    root.page.get_by_role("link", name="Next").click()
    root.sees("order/100", "20 of 20 keys")
    root.open("keys?prefix=private", MARKUP)
    root.screenshot("keys")
    root.open("cache?database=9&key=session", "string", "never")
    root.open("cache?key=session", "Key not found")
    root.open("cache?database=16&key=session", "out of range", status=503)
    root.open("cache?key=order:1", "hash", "in 9 h", "paid")
    root.screenshot("cache")
    root.open("sources", "running", "shop has rejected transactions", "Reasons for rejections", "No table is tracked")
    root.page.locator(".plot").hover()
    expect(root.page.locator("#tip")).to_contain_text(re.compile(r"UTC\s+[\d.]+ m?s"))
    root.screenshot("sources")
    # The console does not list its own requests.
    redis(cluster, "redis-cli", "--user", "root", "--pass", "secret", "-r", "1000", "hget", "order:1", "state")
    for path, text in ("clients", "Requests/s"), ("slow", "Slow requests"), ("audit?find=anna", "UserGrantRole"):
        root.open(path, text)
        root.screenshot(path.split("?")[0])


def check_permissions(cluster, visit):
    for path in "/", "/placement", "/topics", "/keys", "/cache", "/sources", "/search", "/clients", "/slow", "/audit":
        assert cluster.page(0, path) is None, path
    anna, watcher = visit(1, "anna"), visit(2, "watcher")
    for path in (
        "placement",
        "sources",
        "keys?prefix=private",
        "topic?name=topic1",
        "cache?key=other",
        "cache?database=9&key=session",
    ):
        anna.open(path, status=403)
    anna.open("consumer-group?id=billing", status=404)
    for path, expected in ("topics", ["orders"]), ("consumer-groups", ["audit"]), ("cache?key=order:1", ["state"]):
        anna.open(path)
        assert anna.first_cells() == expected
    anna.open("topic?name=orders", "order 299")
    anna.open("keys", "order/")
    anna.open("", "Your roles allow these pages")
    anna.screenshot("few-permissions")
    watcher.open("", "Members")
    watcher.open("sources", "Backlog", "require the root role")
    watcher.open("topic?name=orders", "may not read this topic", "Next offset")
    for path in "keys?prefix=order/", "cache?key=order:1":
        watcher.open(path, status=403)
    anna.open("topics", "orders")
    etcdctl(cluster, "user", "revoke-role", "anna", "shop")
    anna.sees("No topics")
    anna.page.close()
    watcher.page.close()


def check_faults(cluster, visit, leader):
    """The page is opened once, and follows by itself."""
    survivor, other = (leader + 1) % 3, (leader + 2) % 3
    dark, doomed = visit(survivor, "root", "dark"), visit(leader, "root")
    dark.open("")
    doomed.open("")
    for n in range(5):
        subprocess.run(
            ["etcdctl", "--endpoints", cluster.addresses("etcd")[0], "--user=root:secret", "put", f"large{n}"],
            input=b"x" * 10**6,
            capture_output=True,
        )
    dark.sees("Alarm NOSPACE: the key-value store has reached its quota of 4 MiB", "etcdctl alarm disarm")

    cluster.processes[f"m{other}"].send_signal(signal.SIGSTOP)
    dark.sees(f"m{other} is unreachable")
    cluster.processes[f"m{other}"].send_signal(signal.SIGCONT)
    expect(dark.page.locator("#members")).not_to_contain_text("unreachable")

    cluster.stop(f"m{leader}")
    dark.sees(f"m{leader} is unreachable", re.compile(f"The leader is m[{survivor}{other}]"))
    dark.screenshot("killed-leader")
    doomed.sees("This member is not responding")
    expect(doomed.page.locator("#content")).to_have_css("filter", "grayscale(1)")
    others = {f"http://{cluster.addresses('admin')[member]}/" for member in (survivor, other)}
    assert set(doomed.page.locator("#stale a").evaluate_all("links => links.map((it) => it.href)")) == others
    doomed.screenshot("stale")

    cluster.stop(f"m{other}")
    dark.sees("No leader", "No quorum", "Writes fail until")
    dark.screenshot("no-leader")
    dark.open("topic?name=orders", "order 299")
    dark.open("keys?prefix=large", "large0", "1,000,000 bytes", "Next", "may be stale")
    dark.screenshot("keys-without-leader")
    dark.open("cache?key=order:1", "no leader", status=503)

    cluster.stop(f"m{survivor}")
    cluster.start(survivor)
    cluster.until(
        "the member responds", lambda: cluster.page(survivor, "/healthz") and "no leader" in cluster.log(f"m{survivor}")
    )
    dark.open("keys?prefix=order/", "cannot check permissions", status=503)


def test_pages(cluster, postgres, visit):
    cluster.flags += ["--etcd-quota=4MiB"]
    cluster.add_source(postgres)
    cluster.start_all(data_groups=2)
    cluster.spread_slots()
    fill(cluster, postgres)
    leader = cluster.leader()
    add_users(cluster)

    root = visit(0, "root")
    check_overview(root)
    check_queue(root)
    check_other_stores(cluster, root)
    root.page.close()
    check_permissions(cluster, visit)
    check_faults(cluster, visit, leader)


def check_lag(cluster, root):
    endpoint = f"--endpoints={cluster.addresses('etcd')[0]}"
    run(cluster.binary, "topic", "create", "halves", "--partitions=2", endpoint)
    for partition in 0, 1:
        run(cluster.binary, "produce", "halves", f"--partition={partition}", endpoint, input="record\n" * 500)
    run(cluster.binary, "consumer-group", "reset", "half", "halves", "--partition=0", "--to=latest", endpoint)
    root.open("consumer-group?id=half", "never committed", re.compile(r"Lag\s*500"))
    root.screenshot("never-committed")
    root.page.get_by_role("link", name="never committed").click()
    expect(root.page.locator("#records tbody tr").first).to_contain_text("record")
    root.open("topics?filter=nothing", "No topic matches")
    root.open("topics/", "halves")
    root.open("nothing/here", "This page does not exist", status=404)


def check_texts(cache, root):
    texts = ["re\u0301sume\u0301", "नमस्ते", "❤️", "a\u00a0b", "App\\Models\\User", "שלום"]
    cache.mset(
        {text: text for text in texts} | {b"raw\xff\n": b"\0\x01\xffab", "json": json.dumps(texts, ensure_ascii=False)}
    )
    root.open("cache")
    root.screenshot("texts")
    shown = root.page.locator("#keys td:first-child").all_text_contents()
    assert set(shown) == {*texts, "json", "raw\\xff\\x0a"}
    for name in shown:
        root.page.get_by_label("Exact key").fill(name)
        root.enter()
        assert root.page.locator("#content h2").text_content() == name
        if name in texts:
            assert root.page.locator("#content > code").text_content() == name
    root.open("cache?key=json")
    assert json.loads(root.page.locator("pre").text_content()) == texts
    root.open("cache?key=raw%5Cxff%5Cx0a", "00000000  00 01 ff 61 62", "|...ab|")
    root.screenshot("binary")

    for number in range(1, 131):
        cache.xadd("stream", {"n": number}, id=f"{number}-0")
    root.open("cache?key=stream", "130-0")
    root.page.get_by_role("link", name="Next").click()
    assert root.first_cells() == [f"{number}-0" for number in range(30, 0, -1)]


def check_large_values(cluster, cache, root):
    large = (MARKUP + "é" * 75 + "\n") * 4900
    cache.set("large", large)
    cache.hset("fields", "large", large)
    etcdctl(cluster, "put", "large", input=large)
    record = json.dumps({"value": large})
    run(cluster.binary, "produce", "large", "--json", f"--endpoints={cluster.addresses('etcd')[0]}", input=record)
    for path in "cache?key=large", "cache?key=fields", "keys?key=large", "topic?name=large&partition=0":
        root.open(path, f"of {len(large.encode()):,} bytes")
        root.page.locator("details").evaluate_all("all => all.forEach((it) => (it.open = true))")
        root.screenshot(f"large-{path.split('?')[0]}")
        with root.page.expect_navigation() as navigation:
            root.page.get_by_role("link", name="Open the whole value").click()
        assert navigation.value.text() == large
        root.sees(MARKUP)

    document = [{"id": number, "name": "é" * 20} for number in range(950)]
    cache.set("document", json.dumps(document, ensure_ascii=False))
    root.open("cache?key=document")
    assert json.loads(root.page.locator("pre").text_content()) == document
    cache.set("blob", bytes(range(256)) * 100)
    root.open("cache?key=blob")
    with root.page.expect_download() as download:
        root.page.get_by_role("link", name="Open the whole value").click()
    assert download.value.path().read_bytes() == bytes(range(256)) * 100


def check_limited_users(cluster, visit):
    lines = ["user add root:secret", "user grant-role root root"]
    for user, grant in ("reader", ".triune/mq/halves"), ("single", "large"):
        lines += [f"user add {user}:secret", f"role add {user}", f"user grant-role {user} {user}"]
        lines += [f"role grant-permission {user} read {grant}"]
    for line in *lines, "auth enable":
        etcdctl(cluster, *line.split())

    for user, section, item in ("reader", "Topics", "halves"), ("single", "Keys", "large"):
        tab = visit(0, user)
        tab.open("", "Your roles allow these pages")
        tab.screenshot(f"first-page-of-{user}")
        assert tab.page.locator("nav a").all_inner_texts() == [section]
        tab.page.locator("#content").get_by_role("link", name=section).click()
        with tab.page.expect_navigation() as navigation:
            tab.page.get_by_role("link", name=item).click()
        assert navigation.value.status == 200
        tab.sees("record" if user == "reader" else "é" * 75)


def test_data_is_shown_as_it_is(cluster, visit):
    cluster.start_all()
    root, cache = visit(0, "root"), connect(f"redis://{cluster.addresses('redis')[0]}")
    check_lag(cluster, root)
    check_texts(cache, root)
    check_large_values(cluster, cache, root)
    check_limited_users(cluster, visit)


def test_long_names_fit(cluster, visit):
    user = "user-3f2b9c1e-7a44-4d0b-9e55-0c6f1d2a8b77"
    cluster.flags.append("--slow-request-threshold=0")
    cluster.start_all()
    for name in "root", user:
        etcdctl(cluster, "user", "add", f"{name}:secret")
        etcdctl(cluster, "user", "grant-role", name, "root")
    etcdctl(cluster, "auth", "enable")
    commands = f"auth {user} secret\nclient setname client-of-{user}\nset key-of-{user} 1\nflushdb\n"
    run("redis-cli", "-p", str(cluster.ports[0]["redis"]), input=commands)

    tab = visit(0, user)
    overflowing = """[document.documentElement, ...document.querySelectorAll('.table, .figures dd')]
        .filter((it) => it.scrollWidth > it.clientWidth).map((it) => it.innerText)"""
    for width in 1280, 390:
        tab.page.set_viewport_size({"width": width, "height": 720})
        for path, text in ("", "Recovery point"), ("slow", f"key-of-{user}"), ("audit", f"client-of-{user}"):
            tab.open(path, text)
            assert tab.page.evaluate(overflowing) == [], f"/{path} at {width} px"


def test_placement(cluster, visit):
    """A disk is replaced at the lowest throttle rate, and its new member stops halfway."""
    cluster.start_all()
    endpoint, tab = f"--endpoints={cluster.addresses('etcd')[0]}", visit(0)
    tab.open("placement", "There are no data groups")
    for words in "group add 3", "group throttle 1MiB", "topic create large --partitions=1":
        run(cluster.binary, *words.split(), endpoint)
    run(cluster.binary, "produce", "large", endpoint, input=("x" * 99_999 + "\n") * 300)
    tab.sees("2002", "No moves are pending", "28 MiB")

    cluster.stop("m2")
    shutil.rmtree(cluster.directory / "m2")
    cluster.start(2)
    tab.sees(re.compile(r"from m2\(old\) to m2, \d+ MiB left"))
    expect(tab.page.get_by_role("progressbar").first).to_be_visible()
    tab.screenshot("groups")
    assert cluster.metric(0, "triune_groups_degraded")
    assert cluster.metric(0, "triune_moves_left_bytes")
    assert cluster.page(2, "/readyz") is None, "a member is not ready while its groups lack it"

    cluster.stop("m2")
    tab.open("", "A group has lost a disk", "waiting for m2 to respond")
    assert cluster.metric(0, "triune_moves_blocked")
    run(cluster.binary, "group", "throttle", "64MiB", endpoint)
    cluster.start(2)
    tab.sees("Healthy")
    cluster.until("m2 is ready", lambda: cluster.page(2, "/readyz"))


def test_cpu_overhead(cluster, visit):
    """A fixed number of durable writes, in turn with and without the first page open at the leader.

    Then idle members.
    """
    cluster.start_all()
    tab, port = (
        visit(cluster.leader(), "root"),
        str(cluster.ports[cluster.leader()]["redis"]),
    )

    def cpu_seconds(work):
        def read():
            fields = (Path(f"/proc/{cluster.processes[f'm{n}'].pid}/stat").read_text().split() for n in MEMBERS)
            return [(int(it[13]) + int(it[14])) / os.sysconf("SC_CLK_TCK") for it in fields]

        before = read()
        work()
        return [now - then for now, then in zip(read(), before)]

    def closed_and_open(work, path=""):
        tab.page.goto("about:blank")
        closed = cpu_seconds(work)
        tab.open(path)
        return closed, cpu_seconds(work)

    load = ["redis-benchmark", "-q", "-p", port, *"-t set -n 400000 -r 200000 -d 64 -P 16".split()]
    run(*load)
    ratios = sorted(sum(seen) / sum(closed) for closed, seen in (closed_and_open(lambda: run(*load)) for _ in range(7)))
    print(f"CPU for each SET, open to closed: {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")
    assert ratios[0] <= 1.02, "every run with the console open was more expensive"

    def idle(path):
        time.sleep(15)
        closed, seen = (max(seconds) / 30 for seconds in closed_and_open(lambda: time.sleep(30), path))
        print(f"the busiest idle member, /{path}: {closed:.1%} of a core closed, {seen:.1%} open")
        return seen

    assert idle("") < 0.02
    create_topics(cluster)
    add_users(cluster)
    assert idle("topics") < 0.05
