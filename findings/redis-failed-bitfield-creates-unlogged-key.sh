#!/usr/bin/env bash
# Redis 7.0.15: if every write of a BITFIELD fails under OVERFLOW FAIL, the command still creates its key, but does not
# count as a write. A WATCH on the key does not notice, and the key is missing from the append-only file.
# Seen: "exists 1, transaction PONG, exists after a restart 0".
# Needs Debian 12's redis-server 7.0.15. Fails if the behaviour changes.
set -euo pipefail
command -v redis-server >/dev/null || { apt-get update -q && apt-get install -qy 'redis-server=5:7.0.15-*'; } >/dev/null
[[ $(redis-server --version) == *v=7.0.15* ]]
dir=$(mktemp -d)
trap 'kill "$pid"; wait "$pid" || true; rm -rf "$dir"' EXIT
cli() { redis-cli -s "$dir/socket" "$@"; }
start() {
    redis-server --port 0 --unixsocket "$dir/socket" --dir "$dir" --save '' --appendonly yes --appendfsync always >/dev/null &
    pid=$!
    for _ in $(seq 300); do [[ $(cli ping 2>&1) == PONG ]] && break; sleep 0.1; done
}

start
transaction=$(printf '%s\n' 'WATCH bits' 'BITFIELD bits OVERFLOW FAIL INCRBY u1 7 2' MULTI PING EXEC | cli | tail -n 1)
exists=$(cli exists bits)
kill "$pid" && wait "$pid"
start
seen="exists $exists, transaction $transaction, exists after a restart $(cli exists bits)"
echo "$seen"
[ "$seen" = "exists 1, transaction PONG, exists after a restart 0" ]
