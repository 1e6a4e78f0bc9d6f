#!/usr/bin/env bash
# PostgreSQL 15.20 gives each new column an internal option, pg_attver, which its own pg_dump hides. The usual advice for an
# upgrade is to dump with the newer major version. But pg_dump 18.6 copies the option, and PostgreSQL 18.6 rejects that dump.
# Seen: 'own pg_dump: 0 options, newer pg_dump: 1, restore: unrecognized parameter "pg_attver"'.
# Needs Debian 12 with its package lists and PostgreSQL's libraries, and micromamba. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
chmod 777 "$dir"
cd "$dir"
old=$dir/root/usr/lib/postgresql/15/bin
new=$dir/new/bin
# PostgreSQL refuses to run as root.
as_user() { if ((EUID)); then "$@"; else setpriv --reuid=nobody --regid=nogroup --clear-groups "$@"; fi; }
stop() { as_user "$new/pg_ctl" stop -s -m immediate -D "$1" || true; }
trap 'stop data15; stop data18; rm -rf "$dir"' EXIT
apt-get download -qq postgresql-{,client-}15=15.20-0+deb12u1 2>/dev/null
for package in *.deb; do dpkg -x "$package" root; done
micromamba create -qy --always-copy -p "$dir/new" -c conda-forge postgresql=18.6 >/dev/null

start() {
    as_user "$1/initdb" --no-sync --auth=trust --username=postgres "data$2" >/dev/null
    as_user "$1/pg_ctl" start -s -w -D "data$2" -l "log$2" -o "-c listen_addresses= -k $dir -p $2"
}
start "$old" 15
start "$new" 18
export PGHOST=$dir PGUSER=postgres
"$new/psql" -qX -p 15 -c 'CREATE TABLE orders (id int)'

count() { "$1/pg_dump" -p 15 | grep -c pg_attver || true; }
restore=$("$new/pg_dump" -p 15 | "$new/psql" -qX -p 18 2>&1 | sed -n 's/.*ERROR: *//p')
seen="own pg_dump: $(count "$old") options, newer pg_dump: $(count "$new"), restore: $restore"
echo "$seen"
[ "$seen" = 'own pg_dump: 0 options, newer pg_dump: 1, restore: unrecognized parameter "pg_attver"' ]
