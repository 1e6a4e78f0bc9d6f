#!/usr/bin/env bash
# etcd 3.7.4: RangeStream accepts a sort target without an order, and then repeats and omits keys. Range does not.
# Seen for 11 keys, as returned,distinct: "range=11,11 stream=19,10".
# Needs Go. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d) pid=
trap '[ -z "$pid" ] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$dir"' EXIT
cd "$dir"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/server/v3@v3.7.4 go.etcd.io/etcd/etcdctl/v3@v3.7.4 2>/dev/null
go build -o etcd go.etcd.io/etcd/server/v3
go build -o etcdctl go.etcd.io/etcd/etcdctl/v3
client=http://127.0.0.1:${PORT:-23790} peer=http://127.0.0.1:$((${PORT:-23790} + 1))
ctl() { ./etcdctl --endpoints "$client" --dial-timeout 30s --command-timeout 30s "$@"; }
start() {
    ./etcd --listen-client-urls "$client" --advertise-client-urls "$client" --listen-peer-urls "$peer" 2>>log &
    pid=$!
    ctl get ready
}

start
for n in {20..10}; do ctl put "k$n" v >/dev/null; done
count() { ctl get k --prefix --sort-by CREATE "$@" | awk '/^k/ { n++; d += !seen[$0]++ } END { print n "," d }'; }
seen="range=$(count) stream=$(count --stream)"
echo "$seen"
[ "$seen" = "range=11,11 stream=19,10" ]
