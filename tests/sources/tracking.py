"""Tables, random statements on them, and one member with a source, for the tests of tracks.

    table      what is special
    plain      nothing
    shifted    its primary key is deferrable, so a statement can shift or swap keys
    triggered  other triggers change the same rows: before, after, for each statement and at the commit
    parted     it has partitions, one of them with another order of columns, and the same triggers
    large      it has many rows

Most tables have few keys, so that statements meet. Many statements fail, as they would in an application.
"""

from collections import Counter

from psycopg import errors

from sources.source import Source

KEYS = {"plain": 40, "shifted": 40, "triggered": 40, "parted": 40, "large": 2500}
PARTITIONS = ["parted_low", "parted_high"]
COLUMNS = "id int NOT NULL, n int NOT NULL, state text, secret text"
STATES = ["'draft'", "'open'", "'paid'", "NULL", "'é \"\\ \n'"]
TABLES = f"""
    CREATE TABLE plain ({COLUMNS}, PRIMARY KEY (id));
    CREATE TABLE shifted ({COLUMNS}, PRIMARY KEY (id) DEFERRABLE);
    CREATE TABLE triggered ({COLUMNS}, PRIMARY KEY (id));
    CREATE TABLE large ({COLUMNS}, PRIMARY KEY (id));
    CREATE TABLE parted ({COLUMNS}, PRIMARY KEY (id)) PARTITION BY RANGE (id);
    CREATE TABLE parted_low PARTITION OF parted FOR VALUES FROM (MINVALUE) TO (20);
    CREATE TABLE parted_high (secret text, state text, n int NOT NULL, id int NOT NULL);
    ALTER TABLE parted ATTACH PARTITION parted_high FOR VALUES FROM (20) TO (MAXVALUE);

    -- It acts if the row's n ends in the trigger's third argument. It leaves a migration's own updates alone.
    CREATE FUNCTION meddle() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        IF current_setting('application_name') = 'migration' THEN
            RETURN NEW;
        ELSIF TG_LEVEL = 'STATEMENT' THEN
            IF pg_trigger_depth() = 1 THEN
                EXECUTE format(TG_ARGV[0], TG_ARGV[1]);
            END IF;
        ELSIF pg_trigger_depth() < 3 AND NEW.n % 16 = TG_ARGV[2]::int THEN
            EXECUTE format(TG_ARGV[0], TG_ARGV[1]) USING NEW.id;
            NEW.n := NEW.n + 1;
        END IF;
        RETURN NEW;
    END $$;
"""
# Triggers fire in the order of their names. These come before and after those of Triune.
TRIGGERS = [
    ("TRIGGER a_replace BEFORE INSERT", "FOR EACH ROW", "DELETE FROM %I WHERE id = $1"),
    ("TRIGGER a_neighbor BEFORE UPDATE", "FOR EACH ROW", "UPDATE %I SET n = n + 1 WHERE id = $1 - 1"),
    ('TRIGGER "A_count" AFTER INSERT OR UPDATE', "FOR EACH ROW", "UPDATE %I SET n = n + 1 WHERE id = $1"),
    ('TRIGGER "A_undo" AFTER INSERT OR UPDATE', "FOR EACH ROW", "DELETE FROM %I WHERE id = $1"),
    ("TRIGGER z_count AFTER INSERT OR UPDATE", "FOR EACH ROW", "UPDATE %I SET n = n - 2 WHERE id = $1"),
    (
        "CONSTRAINT TRIGGER z_late AFTER UPDATE",
        "INITIALLY DEFERRED FOR EACH ROW",
        "UPDATE %I SET n = n + 1 WHERE id = $1",
    ),
    ('TRIGGER "A_sweep" AFTER UPDATE', "FOR EACH STATEMENT", "UPDATE %I SET n = n + 1 WHERE n %% 16 = 15"),
]
# What the statements themselves can cause. From a function of Triune, these are bugs too.
REJECTIONS = (
    errors.UniqueViolation,
    errors.CheckViolation,
    errors.CardinalityViolation,
    errors.TriggeredDataChangeViolation,
    errors.UndefinedColumn,
    errors.DuplicateColumn,
    errors.ObjectInUse,
    errors.FeatureNotSupported,
)
CONFLICTS = errors.DeadlockDetected, errors.SerializationFailure


class Generator:
    """Makes transactions. `rare` holds any of "truncate" and "alter"."""

    def __init__(self, random, rare):
        self.random, self.rare = random, rare

    def transaction(self):
        """Returns its statements. It keeps to one table more often than not."""
        table = self.table()
        if self.chance(0.5):
            return [self.statement(table)]
        statements = ["BEGIN"]
        for _ in range(self.random.randint(1, 4)):
            step = [self.statement(table if self.chance(0.7) else self.table())]
            if self.chance(0.2):
                step = ["SAVEPOINT s", *step, self.pick("RELEASE s", "ROLLBACK TO s")]
            statements += step
        return [*statements, "ROLLBACK" if self.chance(0.1) else "COMMIT"]

    def statement(self, table):
        if "truncate" in self.rare and table != "large" and self.chance(0.004):
            return f"TRUNCATE {self.target(table)}"
        if "alter" in self.rare and table != "large" and self.chance(0.01):
            return self.alter(table)
        kinds = [
            self.insert,
            self.insert,
            self.update,
            self.update,
            self.delete,
            self.move,
            self.merge,
            self.with_queries,
        ]
        return self.pick(*kinds)(table)

    def insert(self, table):
        insert = f"INSERT INTO {self.target(table)} AS t (id, n, state, secret)"
        if table == "shifted" or self.chance(0.2):
            return f"{insert} SELECT * FROM {self.rows(table)} WHERE id NOT IN (SELECT id FROM {table})"
        action = self.pick(
            "NOTHING", "UPDATE SET n = excluded.n", "UPDATE SET state = excluded.state WHERE t.n % 2 = 0"
        )
        return f"{insert} SELECT * FROM {self.rows(table)} ON CONFLICT (id) DO {action}"

    def update(self, table):
        changes = [
            f"n = {self.number()}",
            "n = n + 1",
            f"state = {self.pick(*STATES)}",
            f"secret = 'hush{self.number()}'",
            "n = n",
        ]
        if "alter" in self.rare and table != "large":
            changes.append(f"{self.extra_column()} = '{self.number()}'")
        return f"UPDATE {self.target(table)} SET {self.pick(*changes)} WHERE {self.some(table)}"

    def delete(self, table):
        return f"DELETE FROM {self.target(table)} WHERE {self.some(table)}"

    def move(self, table):
        keys, low = KEYS[table], self.key(table)
        if table == "shifted" and self.chance(0.7):
            shift = f"UPDATE shifted SET id = (id + 1) % {keys}"
            swap = f"UPDATE shifted SET id = {2 * low + 3} - id"
            swap += f" WHERE id BETWEEN {low} AND {low + 3} AND {low + 3} < {keys}"
            return shift if self.chance(0.1) else swap
        moved = f"(id + {self.key(table)}) % {keys}"
        is_free = f"{moved} NOT IN (SELECT id FROM {table})" if table != "large" else "true"
        return f"UPDATE {table} SET id = {moved} WHERE {self.some(table)} AND {is_free}"

    def merge(self, table):
        return f"""MERGE INTO {table} t USING {self.rows(table)} ON t.id = v.id
            WHEN MATCHED AND v.n % 3 = 0 THEN DELETE
            WHEN MATCHED THEN UPDATE SET n = v.n, state = v.state
            WHEN NOT MATCHED THEN INSERT (id, n, state, secret) VALUES (v.id, v.n, v.state, v.secret)"""

    def with_queries(self, table):
        """One command that changes a key twice, or a table in two ways."""
        gone = f"WITH gone AS (DELETE FROM {table} WHERE {self.some(table)} RETURNING *)"
        again = f"INSERT INTO {table} (id, n, state, secret) SELECT id, n + {self.pick(0, 1)}, state, secret FROM gone"
        return self.pick(
            f"{gone} {again}",
            f"{gone}, again AS ({again}) {self.update(table)}",
            f"WITH changed AS ({self.update(table)}) {self.delete(table)}",
            f"DO $$ BEGIN {self.insert(table)}; {self.update(table)}; {self.delete(table)}; END $$",
        )

    def alter(self, table):
        column, kind = self.extra_column(), self.pick("int", "text", "numeric(12, 2)")
        change = self.pick(
            f"ADD COLUMN {column} {kind}",
            f"ADD COLUMN {column} {kind} DEFAULT '{self.number()}'",
            f"RENAME {column} TO {self.extra_column()}",
            f"ADD COLUMN {column} {kind} DEFAULT '{self.number()}'; ALTER TABLE {table} ALTER {column} DROP DEFAULT",
            f"DROP COLUMN {column}",
            f"ALTER {column} DROP DEFAULT, "
            f"ALTER {column} TYPE {kind} USING ({column}::numeric + {self.pick(0, 1)})::{kind}",
        )
        return f"ALTER TABLE {table} {change}"

    def table(self):
        return self.pick(*KEYS)

    def target(self, table):
        return self.pick(*PARTITIONS) if table == "parted" and self.chance(0.3) else table

    def rows(self, table):
        first = self.key(table)
        keys = {(first + self.random.randrange(6)) % KEYS[table] for _ in range(self.random.randint(1, 4))}
        rows = ", ".join(f"({key}, {self.number()}, {self.pick(*STATES)}, 'hush{key}')" for key in keys)
        return f"(VALUES {rows}) AS v (id, n, state, secret)"

    def some(self, table):
        low = self.key(table)
        return f"id BETWEEN {low} AND {low + self.random.randrange(4)}"

    def key(self, table):
        return self.random.randrange(KEYS[table])

    def extra_column(self):
        return self.pick("a", "b")

    def number(self):
        return self.random.randrange(100_000)

    def pick(self, *choices):
        return self.random.choice(choices)

    def chance(self, probability):
        return self.random.random() < probability


def run_transaction(execute, statements):
    """Returns how many statements ran and how many failed.

    After a failure it returns to the savepoint, or else gives up.
    """
    counts = Counter()
    for number, statement in enumerate(statements):
        counts["statements"] += not statement.startswith(("BEGIN", "SAVEPOINT", "RELEASE", "ROLLBACK", "COMMIT"))
        try:
            execute(statement)
        except REJECTIONS + CONFLICTS as error:
            is_ours = "triune" in (error.diag.context or "")
            assert isinstance(error, CONFLICTS) or not is_ours, f"tracking made a statement fail: {statement}\n{error}"
            counts["failed"] += 1
            is_saved = statements[number - 1] == "SAVEPOINT s"
            execute("ROLLBACK TO s" if is_saved else "ROLLBACK")
            if not is_saved:
                break
    return counts


class Servers(Source):
    """A source with the tables."""

    def __init__(self, cluster, postgres):
        super().__init__(cluster, postgres)
        triggers = [
            f"CREATE {event} ON {table} {level} EXECUTE FUNCTION meddle('{action}', '{table}', '{number}');"
            for table in ("triggered", "parted")
            for number, (event, level, action) in enumerate(TRIGGERS)
        ]
        self.run("app", "\n".join([TABLES, *triggers]))

    def fill_tables(self):
        for table, keys in KEYS.items():
            rows = f"SELECT id, id * 16 + 8, 'open', 'hush' FROM generate_series(0, {keys - 1}) AS id"
            self.run("app", f"INSERT INTO {table} {rows} WHERE id % 8 > 0")
