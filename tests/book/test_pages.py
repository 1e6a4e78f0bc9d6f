"""Runs the code blocks of the book's first pages as they are printed.

Each session is one shell in an empty directory. It has its own network and process namespaces, so the default ports
are free and no process outlives it.

- Every command of a `sh` block must succeed.
- In a `console` block, each `$ command` must also print exactly the lines below it.
- A `python` block that begins with `# NAME.py` is saved under that name.
- `triune dev` without `&` or a command runs as if in another terminal. The commands that the page shows as its output
  must be among those that it prints, and are run too.
"""

import os
import re
import shlex
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support import ROOT, install
from support.fixtures import selected_params

SECONDS_MAX = 300
# The sessions that the gate leaves out.
LONG = {"restore"}

PRELUDE = r"""
set -eE
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
ip link set lo up
# The binary is built already.
cargo() {
    case $* in
    build*) mkdir -p target/debug && ln -s "$(command -v triune)" target/debug ;;
    "run -- dev") another_terminal triune dev ;;
    "test --workspace") ;; # The gate has a step for this.
    "install --locked --path node") ;;
    *) false ;;
    esac
}
another_terminal() {
    rm -f dev.out
    "$@" &>dev.out &
    dev=$!
    until grep -q MULTI dev.out 2>/dev/null; do kill -0 $dev; sleep 0.1; done
}
"""

# Stands in for an application's tests. Its member must not have the order that the README stores in another cluster.
PYTEST = """
printf '%s\\n' '#!/bin/sh' 'redis-cli -u "$REDIS_URL" exists order:42' >bin/pytest
chmod +x bin/pytest
"""

# Makes the clients log in as the user that Security adds.
AS_ANNA = """
export ETCDCTL_USER=anna:secret
redis-cli() { command redis-cli --user anna --pass secret --no-auth-warning -e "$@"; }
kcat() {
    command kcat -X security.protocol=SASL_PLAINTEXT -X sasl.mechanism=SCRAM-SHA-256 \\
        -X sasl.username=anna -X sasl.password=secret "$@"
}
"""

# The server that the SQL examples assume. PostgreSQL refuses to run as root.
POSTGRES = """
export PGHOST=localhost
postgres_runs() { unshare --map-user=1 --map-group=1 "$TRIUNE_POSTGRES_DIR/$1" "${@:2}"; }
postgres_runs initdb --no-sync --auth=trust --encoding=UTF8 --username=root db >&2
postgres_runs pg_ctl start --wait --pgdata=db --options="-c unix_socket_directories=" >&2
psql() { "$TRIUNE_POSTGRES_DIR/psql" "$@"; }
"""
EFFECTS = "redis-cli -e source.wait shop 60000; redis-cli kv.get order/42; redis-cli llen jobs; triune consume orders\n"


def sessions():
    """Returns each session's script, and a pattern for what its `sh` blocks print."""
    users = page("docs/operating/users.md", end="## Permissions")
    transactions = page("docs/using/transactions.md")
    stores = "".join(page(f"docs/using/{name}.md") for name in ("key-value", "cache"))
    stores += page("docs/using/queue.md", end="## Kafka transactions")
    shop = page("docs/using/guide.md", "## Connect PostgreSQL", "Install Triune's SQL functions")
    sources = page("docs/using/sources.md", end="## Read your own writes", languages="sh|sql") + page(
        "docs/using/tracking.md", languages="sql"
    )
    return {
        "readme": (PYTEST + page("README.md"), r"order/42\npaid\npaid\npaid\n0\n$"),
        "order": (page("examples/order/README.md", end="## On etcd"), r"the three stores agree\n"),
        "guide": (POSTGRES + page("docs/using/guide.md"), r"world\nOK\n(QUEUED\n){4}OK\n3\nOK\n.*COMMIT\n.*ROLLBACK\n"),
        "local": (page("docs/using/local-cluster.md"), r"leader.*--name m4 --join 127"),
        "tutorial": (page("docs/using/tutorial.md"), r'"state":"paid"'),
        "disasters": (page("docs/operating/disasters.md"), r"any later write is lost.*nothing is lost"),
        "restore": (
            page("docs/operating/backup.md", "## Restore to a point in time", "## Inspect a backup"),
            r"is the current cluster.*replaced at.*, current, restored from",
        ),
        "security": (
            users + AS_ANNA + transactions,
            r"order/42\npaid\n.*42 paid type=OrderPaid,triune-id=[-0-9a-f]{36}\nSUCCESS\n.*\npaid\n$",
        ),
        "stores": ("another_terminal triune dev\n" + stores, r"running\nOK\n2\n.*placed\npaid\n.*payments"),
        "sql": (
            POSTGRES + shop + sources + page("README.md", languages="sql") + EFFECTS,
            r'OK\npaid\n1\n({[^\n]*"paid".*?\n){2}$',
        ),
    }


def page(path, start="", end=None, languages="sh|console|python"):
    """Translates the blocks of a page, or those between two of its headings, into a script."""
    text = (ROOT / path).read_text()
    text = text[text.index(start) : end and text.index(end)]
    script = ""
    for language, block in re.findall(rf"^```({languages})\n(.*?)^```$", text, re.M | re.S):
        if language == "sh":
            script += re.sub(r"^triune dev\b(?!.* -- )[^&\n]*$", r"another_terminal \g<0>", block, flags=re.M)
        elif language == "console":
            script += "".join(map(exchange, re.split(r"^\$ ", block, flags=re.M)[1:]))
        elif language == "sql":
            script += f"psql -qX -v ON_ERROR_STOP=1 shop <<<{shlex.quote(block)}\n"
        elif name := re.match(r"# (\w+\.py)\n", block):
            script += f"printf %s {shlex.quote(block)} >{name[1]}\n"
    return script


def exchange(text):
    """Translates one command of a `console` block, with its output."""
    command, output = text.split("\n", 1)
    if command != "triune dev":
        return f"{{ {command}; }} >actual\nprintf %s {shlex.quote(output)} | diff -u - actual >&2\n"
    commands = [line for line in output.splitlines() if line[:1].islower()]
    checks = [f"grep -qFx -- {shlex.quote(line)} dev.out" for line in commands]
    return "\n".join([f"another_terminal {command}", *checks, *commands, "kill $dev", "wait $dev", ""])


def run(script, directory, binary, variables):
    """Returns the exit status. The output is in the files `stdout` and `stderr`."""
    shutil.copytree(ROOT / "examples/order", directory / "examples/order", ignore=shutil.ignore_patterns(".venv"))
    (directory / "bin").mkdir()
    (directory / "bin/triune").symlink_to(binary)
    (directory / "session.sh").write_text(PRELUDE + script)
    # A page must install its own Python packages, so the tests' virtual environment is left out.
    path = [it for it in os.get_exec_path() if not Path(it, "../pyvenv.cfg").exists()]
    environment = variables | {
        "PATH": os.pathsep.join([f"{directory}/bin", *path]),
        "PIP_NO_INDEX": "1",
        "PIP_NO_COMPILE": "0",  # pip reads this as `compile = false`
    }
    isolated = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child"]
    with open(directory / "stdout", "w") as stdout, open(directory / "stderr", "w") as stderr:
        command = ["timeout", "--signal=KILL", str(SECONDS_MAX), *isolated, "bash", "session.sh"]
        files = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": stderr}
        return subprocess.run(command, cwd=directory, env=environment, **files).returncode


@pytest.fixture(scope="module")
def shell_sessions(request, binary, tmp_path_factory):
    """Runs the selected sessions concurrently, because they mostly wait. Yields the directory and future of each."""
    variables = {"PIP_FIND_LINKS": install.book_wheels(), "TRIUNE_POSTGRES_DIR": install.postgres()}
    with ThreadPoolExecutor() as pool:
        started = {}
        for params in selected_params(request):
            script, _ = sessions()[params["name"]]
            directory = tmp_path_factory.mktemp(params["name"])
            started[params["name"]] = directory, pool.submit(run, script, directory, binary, variables)
        yield started


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long if name in LONG else pytest.mark.gate) for name in sessions()]
)
def test_page(shell_sessions, name):
    directory, future = shell_sessions[name]
    status = future.result()
    # A `triune dev` in the background prints its examples at any moment, between the lines of other commands.
    output = re.sub(r"(?m)^(etcdctl|redis-cli|echo|printf) .*hello.*\n", "", (directory / "stdout").read_text())
    details = f"see {directory}\n{output[-2000:]}{(directory / 'stderr').read_text()[-2000:]}"
    _, expected = sessions()[name]
    assert status == 0, details
    assert re.search(expected, output, re.S), details
    shutil.rmtree(directory)
