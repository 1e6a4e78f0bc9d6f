#!/usr/bin/env bash
# etcd 3.7.4: a keys-only range reports lease 0 for a key that has a lease, unless it is sorted by value.
# Seen: "plain=leased keys-only=none keys-only-by-value=leased".
# Needs Go and jq. Fails if the behaviour changes.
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
ctl put k v --lease "$(ctl lease grant 600 | cut -d' ' -f2)" >/dev/null
lease() { ctl get k -w json "$@" | jq -r 'if .kvs[0].lease then "leased" else "none" end'; }
seen="plain=$(lease) keys-only=$(lease --keys-only) keys-only-by-value=$(lease --keys-only --sort-by VALUE)"
echo "$seen"
[ "$seen" = "plain=leased keys-only=none keys-only-by-value=leased" ]
