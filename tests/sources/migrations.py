"""Random migrations and maintenance for the tables of tracking.py, which run while the application writes.

A migration is a list of steps, each a transaction. After the last one, the table has its usual columns again.
"""

from dataclasses import dataclass

from sources.tracking import PARTITIONS

# PostgreSQL does not run these in a transaction. Repeating them does no harm.
NOT_TRANSACTIONAL = "VACUUM", "CLUSTER", "REINDEX", "CREATE INDEX CONCURRENTLY"


@dataclass
class Migration:
    """`hides_changes` says that rows may change without their track seeing it."""

    steps: list
    hides_changes: bool = False


def replace_column(random, table):
    """Expand and contract, as pgroll does: a trigger keeps a copy current, which then takes the column's name."""
    # A partition key cannot be replaced.
    column = random.choice(["n", "state", "secret"] + ["id", "id"] * (table != "parted"))
    kind = "int" if column in ("id", "n") else "text"
    alter = f"ALTER TABLE {table}"
    expand = f"""{alter} ADD copy {kind};
        CREATE FUNCTION copy_{table}() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN NEW.copy := NEW.{column}; RETURN NEW; END';
        CREATE TRIGGER zz_copy BEFORE INSERT OR UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION copy_{table}()"""
    copy = f"LOCK {table} IN EXCLUSIVE MODE; UPDATE {table} SET copy = {column}"
    switch = [f"{alter} RENAME {column} TO retired", f"{alter} RENAME copy TO {column}"]
    if column == "id":
        switch.append(new_primary_key(table))
    switch += [f"ALTER TABLE {part} ALTER retired DROP NOT NULL" for part in with_partitions(table)]
    switch.append(f"DROP FUNCTION copy_{table} CASCADE")
    return Migration([expand, copy, "; ".join(switch), f"{alter} DROP retired"])


def change_type(random, table):
    change = random.choice(["state TYPE varchar(100)", "state TYPE varchar(200)", "state TYPE text"])
    return Migration([f"ALTER TABLE {table} ALTER {change}"])


def rewrite_values(random, table):
    """It changes rows without any trigger."""
    return Migration([f"ALTER TABLE {table} ALTER n TYPE int USING n + {random.randint(1, 4)}"], hides_changes=True)


def rename_and_revert(random, table):
    column = random.choice(["state", "id"])
    steps = [f"ALTER TABLE {table} RENAME {column} TO renamed", f"ALTER TABLE {table} RENAME renamed TO {column}"]
    return Migration(steps, hides_changes=column == "id")


def change_constraints(random, table):
    changes = [
        ["ADD CONSTRAINT sane CHECK (id >= 0) NOT VALID", "VALIDATE CONSTRAINT sane", "DROP CONSTRAINT sane"],
        [f"ADD CONSTRAINT {table}_pair UNIQUE (id, n)", f"DROP CONSTRAINT {table}_pair"],
        ["ALTER n DROP NOT NULL", "ALTER n SET NOT NULL"],
        ["ALTER state SET DEFAULT 'open'", "ALTER state DROP DEFAULT"],
        ["REPLICA IDENTITY FULL", "REPLICA IDENTITY DEFAULT"],
    ]
    return Migration([f"ALTER TABLE {table} {change}" for change in random.choice(changes)])


def rebuild_primary_key(_, table):
    return Migration([new_primary_key(table)])


def change_owner(random, table):
    owner = random.choice(["app", "heir"])
    return Migration([f"ALTER TABLE {part} OWNER TO {owner}" for part in with_partitions(table)])


def disable_triggers(random, table):
    target = random.choice(with_partitions(table))
    return Migration([f"ALTER TABLE {target} {it} TRIGGER USER" for it in ("DISABLE", "ENABLE")], hides_changes=True)


def detach_partition(_, table):
    attach = f"""LOCK {table}, parted_high; DELETE FROM parted_high WHERE id < 20;
        ALTER TABLE {table} ATTACH PARTITION parted_high FOR VALUES FROM (20) TO (MAXVALUE)"""
    steps = [f"ALTER TABLE {table} DETACH PARTITION parted_high", "UPDATE parted_high SET n = n + 1", attach]
    return Migration(steps, hides_changes=True)


def maintain(random, table):
    target = random.choice(PARTITIONS) if table == "parted" else table
    index = f"{target}_by_n"
    commands = [
        [f"VACUUM (FREEZE, ANALYZE) {table}"],
        [f"VACUUM FULL {table}"],
        [f"CLUSTER {target} USING {target}_pkey"],
        [f"REINDEX TABLE {table}"],
        [f"CREATE INDEX CONCURRENTLY IF NOT EXISTS {index} ON {target} (n)", f"DROP INDEX IF EXISTS {index}"],
        [f"ALTER TABLE {target} SET (fillfactor = {random.randint(50, 100)})"],
        ["VACUUM FULL triune.calls, triune.commits"],
    ]
    return Migration(random.choice(commands))


def kinds_for(table):
    """The functions that make a migration of this table. Some are there twice, to be chosen more often."""
    usual = [replace_column, change_constraints, maintain]
    rare = [change_type, rewrite_values, rename_and_revert, rebuild_primary_key, change_owner, disable_triggers]
    return 2 * usual + rare + ([detach_partition] if table == "parted" else [])


def new_primary_key(table):
    timing = "DEFERRABLE" if table == "shifted" else ""
    return f"ALTER TABLE {table} DROP CONSTRAINT {table}_pkey, ADD PRIMARY KEY (id) {timing}"


def with_partitions(table):
    return [table, *PARTITIONS] if table == "parted" else [table]
