# shellcheck shell=bash
# What the `run` scripts of the examples share. They set `offset`, which is added to Triune's ports, and source this.
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
if [[ -z ${TRIUNE:-} ]]; then
    cargo build --quiet --manifest-path "$root/Cargo.toml"
    TRIUNE=${CARGO_TARGET_DIR:-$root/target}/debug/triune
fi
redis_port=$((6379 + offset))
brokers=127.0.0.1:$((9092 + offset))
scratch=$(mktemp -d)

# Ends the script's background jobs, including paused ones. After a failure, it first shows their logs.
clean_up() {
    local status=$? jobs
    ((status == 0)) || tail --verbose --lines 20 "$scratch"/*.log >&2 || true
    mapfile -t jobs < <(jobs -p)
    { kill "${jobs[@]}"; kill -CONT "${jobs[@]}"; wait; } 2>/dev/null || true
    rm -rf "$scratch"
}
trap clean_up EXIT

# Repeats a command until it succeeds, for at most a minute.
await() {
    local deadline=$((SECONDS + 60))
    until "$@" &>/dev/null; do
        ((SECONDS < deadline)) || { echo "not within a minute: $*" >&2; exit 1; }
        sleep 0.1
    done
}

# Usage: expect WHAT EXPECTED ACTUAL
expect() {
    [[ $3 == "$2" ]] || { echo "$1: expected $2, found $3" >&2; exit 1; }
    echo "$1: $3"
}

# Starts three members with these further options, and waits until they serve.
start_triune() {
    # An example must not write to a server that it did not start.
    if (: <"/dev/tcp/127.0.0.1/$redis_port") 2>/dev/null; then
        echo "port $redis_port is in use; set PORT_OFFSET to another number than $offset" >&2
        exit 1
    fi
    "$TRIUNE" dev --port-offset "$offset" --data-dir "$scratch/triune" "$@" &>"$scratch/triune.log" &
    await "$TRIUNE" topic list --brokers "$brokers"
}

# Starts PostgreSQL with the database `shop` and Triune's SQL functions, and three members that read it as a source.
start_with_source() {
    PATH=${TRIUNE_POSTGRES_DIR:-$("$root/scripts/install-postgres")}:$PATH
    # PostgreSQL listens only on a socket in its own folder. It refuses to run as root.
    export PGHOST=$scratch/postgres PGPORT=5432 PGUSER=shop PGDATABASE=shop
    mkdir "$PGHOST"
    cd "$scratch" || exit
    local as_owner=()
    if ((EUID == 0)); then
        chmod +x "$scratch" && chown nobody "$PGHOST"
        as_owner=(setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups)
    fi
    "${as_owner[@]}" initdb --no-sync --auth=trust --encoding=UTF8 --username=shop "$PGHOST" &>initdb.log
    "${as_owner[@]}" postgres -D "$PGHOST" -k "$PGHOST" -c listen_addresses= &>postgres.log &
    await createdb shop

    "$TRIUNE" source sql postgres | psql --quiet --single-transaction --set ON_ERROR_STOP=1
    start_triune --source "shop=postgres://shop@/shop?host=$PGHOST"
}
