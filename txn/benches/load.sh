#!/usr/bin/env bash
# Two-phase commit versus two PostgreSQL servers with PREPARE TRANSACTION: starts the servers (Debian's 15) on two free
# ports with everything at its default but max_prepared_transactions, runs the load bench, stops them. Arguments go to the bench.
set -euo pipefail
cd "$(dirname "$0")/../.."
bin=$(ls -d /usr/lib/postgresql/*/bin 2>/dev/null | tail -1) || true
if [ -z "$bin" ]; then
    apt-get update -q >/dev/null
    DEBIAN_FRONTEND=noninteractive apt-get install -qy postgresql >/dev/null
    bin=$(ls -d /usr/lib/postgresql/*/bin | tail -1)
fi
dir=$(mktemp -d)
chmod 755 "$dir"
as_postgres() { if [ "$(id -u)" = 0 ]; then runuser -u postgres -- "$@"; else "$@"; fi; }
stop() {
    for n in 1 2; do as_postgres "$bin/pg_ctl" -D "$dir/pg$n" -m immediate stop >/dev/null 2>&1 || true; done
    rm -rf "$dir"
}
trap stop EXIT
ports=()
for n in 1 2; do
    install -d -m 700 "$dir/pg$n"
    if [ "$(id -u)" = 0 ]; then chown postgres "$dir/pg$n"; fi
    as_postgres "$bin/initdb" -D "$dir/pg$n" -U postgres -A trust >/dev/null
    port=$((54410 + n))
    as_postgres "$bin/pg_ctl" -D "$dir/pg$n" -w -l "$dir/pg$n/log" -o \
        "-p $port -c listen_addresses=127.0.0.1 -c unix_socket_directories= -c max_prepared_transactions=256 -c max_connections=300" \
        start >/dev/null
    ports+=("$port")
done
cargo bench -p triune-txn --bench load -- --postgres "${ports[0]},${ports[1]}" "$@"
