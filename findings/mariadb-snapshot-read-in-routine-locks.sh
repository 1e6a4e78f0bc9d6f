#!/usr/bin/env bash
# MariaDB 10.11.19: in a stored routine, `SET x = (SELECT …)` takes shared locks on the rows that it
# reads, even in a READ ONLY transaction with a consistent snapshot. It therefore fails on a row that another transaction is writing.
# `SELECT … INTO x` of the same row in the same transaction reads the snapshot and takes no lock. A reader of an outbox meets this.
# Seen: "select into: 1", then "set: ERROR 1205", which is "Lock wait timeout exceeded".
# Needs Debian 12 with its package lists. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap '[[ -z ${pid:-} ]] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$dir"' EXIT
cd "$dir"
version=1:10.11.19-0+deb12u1
apt-get download -qq mariadb-{server,server-core,client-core}="$version" liburing2 libaio1 libnuma1 libpmem1 libndctl6 libdaxctl1 2>/dev/null
for package in *.deb; do dpkg -x "$package" root; done
LD_LIBRARY_PATH=$dir/root/usr/lib/$(uname -m)-linux-gnu
export LD_LIBRARY_PATH
mkdir data
root/usr/sbin/mariadbd --no-defaults --basedir="$dir/root/usr" --datadir="$dir/data" --user="$(id -un)" --version
root/usr/bin/mariadb-install-db --no-defaults --basedir="$dir/root/usr" --datadir="$dir/data" >/dev/null
root/usr/sbin/mariadbd --no-defaults --basedir="$dir/root/usr" --datadir="$dir/data" --user="$(id -un)" \
    --socket="$dir/socket" --skip-networking --innodb-lock-wait-timeout=1 2>log &
pid=$!
sql() { root/usr/bin/mariadb --no-defaults --socket="$dir/socket" --skip-column-names --skip-print-query-on-error "$@"; }
for _ in $(seq 300); do sql -e 'DO 0' 2>/dev/null && break; sleep 0.1; done

sql --delimiter=// -e '
CREATE DATABASE shop// USE shop//
CREATE TABLE outbox (id int PRIMARY KEY, n int)// INSERT INTO outbox VALUES (1, 1)//
CREATE PROCEDURE with_into() BEGIN DECLARE x int; SELECT n INTO x FROM outbox WHERE id = 1; SELECT x; END//
CREATE PROCEDURE with_set() BEGIN DECLARE x int; SET x = (SELECT n FROM outbox WHERE id = 1); SELECT x; END//'
# A prepared transaction keeps its lock after its connection has ended.
sql shop -e "XA START 'writer'; UPDATE outbox SET n = 2; XA END 'writer'; XA PREPARE 'writer'"

read_with() { sql shop -e "START TRANSACTION READ ONLY, WITH CONSISTENT SNAPSHOT; CALL $1()" 2>&1 | grep -oE '^(ERROR )?[0-9]+' || true; }
seen="select into: $(read_with with_into), set: $(read_with with_set)"
echo "$seen"
[ "$seen" = "select into: 1, set: ERROR 1205" ]
