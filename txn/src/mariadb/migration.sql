-- Triune as the outbox of a MariaDB server, version 10.6 or later.
--
-- The commands that a transaction gives to triune.apply take effect in Triune exactly once, together, and only if the
-- transaction commits. Run this script with the client `mariadb`; it can be run again. Then:
--
--     GRANT EXECUTE ON PROCEDURE triune.apply TO the_user_of_your_application;
--     GRANT EXECUTE ON triune.* TO the_user_in_the_url_of_triune;
--
-- An application that runs Lua scripts needs the procedure triune.apply_with_scripts instead.

-- A procedure keeps the mode in which it was created.
SET NAMES utf8mb4, sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION';

CREATE DATABASE IF NOT EXISTS triune CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
USE triune;

DELIMITER //
BEGIN NOT ATOMIC
    DECLARE installed INT;
    -- A new server has no such function.
    DECLARE CONTINUE HANDLER FOR 1305 BEGIN END;
    SET installed = triune.version();
    IF installed > 4 THEN
        SIGNAL SQLSTATE '55000' SET MESSAGE_TEXT = 'triune: this server has a later version; use the migration of that Triune';
    -- Nor has the first version, whose table `rejected` lacks the column `seq`.
    ELSEIF installed < 3 OR (
        SELECT SUM(column_name = 'seq') FROM information_schema.columns WHERE table_schema = 'triune' AND table_name = 'rejected'
    ) = 0 THEN
        SIGNAL SQLSTATE '55000' SET MESSAGE_TEXT =
            'triune: the database triune is from an earlier build; let that build apply what waits, drop it, and run this again';
    END IF;
END //
DELIMITER ;

-- One row for each call of triune.apply. There are no deferred triggers, so seq is drawn at the call, not at the commit.
-- `txn` identifies the row, because a promoted replica can issue a seq again.
CREATE TABLE IF NOT EXISTS calls (
    seq       BIGINT UNSIGNED AUTO_INCREMENT PRIMARY KEY,
    txn       BINARY(16)  NOT NULL UNIQUE,
    called_at DATETIME(3) NOT NULL,
    bytes     INT         NOT NULL,
    commands  LONGTEXT    NOT NULL
) ENGINE = InnoDB;

-- At most one row: the cluster that reads this server, and its last batch that was deleted here.
CREATE TABLE IF NOT EXISTS state (
    id         TINYINT PRIMARY KEY CHECK (id = 1),
    cluster    TEXT,
    batch      BIGINT UNSIGNED NOT NULL,
    is_knocked BOOLEAN NOT NULL DEFAULT FALSE
) ENGINE = InnoDB;

-- At most one row, which read_page changes in order to wait for a replica.
CREATE TABLE IF NOT EXISTS confirmations (
    id    TINYINT PRIMARY KEY CHECK (id = 1),
    count BIGINT UNSIGNED NOT NULL
) ENGINE = InnoDB;

-- The calls that Triune has refused, and notices, whose list of commands is empty.
-- CALL triune.retry() to repeat them, or delete them when you have dealt with them. Times are in UTC.
-- `failed` is NULL, except in rows of version 3 whose call was applied in part: there it lists the missing commands, from 0.
CREATE TABLE IF NOT EXISTS rejected (
    txn         BINARY(16)  PRIMARY KEY,
    commands    LONGTEXT    NOT NULL,
    reason      LONGTEXT    NOT NULL,
    called_at   DATETIME(3) NOT NULL,
    rejected_at DATETIME(3) NOT NULL,
    seq         BIGINT UNSIGNED NOT NULL DEFAULT 0,
    failed      TEXT
) ENGINE = InnoDB;

-- Rejected calls that wait for another attempt. They go before all of `calls`.
CREATE TABLE IF NOT EXISTS retries (
    seq       BIGINT UNSIGNED NOT NULL,
    txn       BINARY(16)  NOT NULL UNIQUE,
    called_at DATETIME(3) NOT NULL,
    bytes     INT         NOT NULL,
    commands  LONGTEXT    NOT NULL,
    failed    TEXT,
    PRIMARY KEY (seq, called_at, txn)
) ENGINE = InnoDB;

DELIMITER //

CREATE OR REPLACE PROCEDURE refuse(message TEXT)
BEGIN
    SET message = LEFT(CONCAT('triune: ', message), 500);
    SIGNAL SQLSTATE '22023' SET MESSAGE_TEXT = message;
END //

-- The digits of an argument that stands for bytes, such as {"$hex": "00ff"}. NULL for any other argument.
CREATE OR REPLACE FUNCTION hex_of(arg LONGTEXT) RETURNS LONGTEXT DETERMINISTIC NO SQL
RETURN IF(LEFT(arg, 1) = '{' AND JSON_LENGTH(arg) = 1, JSON_UNQUOTE(JSON_EXTRACT(arg, '$."$hex"')), NULL) //

CREATE OR REPLACE PROCEDURE check_hex(command LONGTEXT)
BEGIN
    FOR item IN (SELECT arg FROM JSON_TABLE(command, '$[*]' COLUMNS (arg JSON PATH '$')) AS args WHERE LEFT(arg, 1) = '{') DO
        IF hex_of(item.arg) IS NOT NULL AND (JSON_TYPE(JSON_EXTRACT(item.arg, '$."$hex"')) <> 'STRING'
            OR hex_of(item.arg) REGEXP '[^0-9A-Fa-f]' OR LENGTH(hex_of(item.arg)) % 2 = 1)
        THEN
            CALL refuse('an object whose only key is "$hex" stands for bytes, and needs a string with two hex digits for each');
        END IF;
    END FOR;
END //

CREATE OR REPLACE PROCEDURE check_redis(command LONGTEXT, allows_scripts BOOLEAN)
BEGIN
    -- The commands that write, each with its number of arguments including the name. -n means at least n.
    DECLARE arities TEXT DEFAULT '{
        "append":3, "bitfield":-2, "bitop":-4, "blmove":6, "blmpop":-5, "blpop":-3, "brpop":-3, "brpoplpush":4,
        "bzmpop":-5, "bzpopmax":-3, "bzpopmin":-3, "copy":-3, "decr":2, "decrby":3, "del":-2, "delex":-2, "delifeq":3,
        "expire":-3, "expireat":-3, "fill.cancel":3, "fill.set":-4, "flushall":-1, "flushdb":-1, "geoadd":-5,
        "georadius":-6, "georadiusbymember":-5, "geosearchstore":-8, "getdel":2, "getex":-2, "getset":3, "hdel":-3,
        "hexpire":-6, "hexpireat":-6, "hgetdel":-5, "hgetex":-5, "hincrby":4, "hincrbyfloat":4, "hmset":-4,
        "hpersist":-5, "hpexpire":-6, "hpexpireat":-6, "hset":-4, "hsetex":-6, "hsetnx":4, "incr":2, "incrby":3,
        "incrbyfloat":3, "linsert":5, "lmove":5, "lmpop":-4, "lpop":-2, "lpush":-3, "lpushx":-3, "lrem":4, "lset":4,
        "ltrim":4, "move":3, "mset":-3, "msetex":-4, "msetnx":-3, "persist":2, "pexpire":-3, "pexpireat":-3, "pfadd":-2,
        "pfmerge":-2, "psetex":4, "publish":3, "rename":3, "renamenx":3, "restore":-4, "rpop":-2, "rpoplpush":3,
        "rpush":-3, "rpushx":-3, "sadd":-3, "sdiffstore":-3, "set":-3, "setbit":4, "setex":4, "setnx":3, "setrange":4,
        "sinterstore":-3, "smove":4, "sort":-2, "spop":-2, "srem":-3, "sunionstore":-3, "swapdb":3, "unlink":-2,
        "xack":-4, "xackdel":-6, "xadd":-5, "xautoclaim":-6, "xclaim":-6, "xdel":-3, "xdelex":-5, "xgroup|create":-5,
        "xgroup|createconsumer":5, "xgroup|delconsumer":5, "xgroup|destroy":4, "xgroup|setid":-5, "xreadgroup":-7,
        "xsetid":-3, "xtrim":-4, "zadd":-4, "zdiffstore":-4, "zincrby":4, "zinterstore":-4, "zmpop":-4, "zpopmax":-2,
        "zpopmin":-2, "zrangestore":-5, "zrem":-3, "zremrangebylex":4, "zremrangebyrank":4, "zremrangebyscore":4,
        "zunionstore":-4
    }';
    DECLARE name LONGTEXT DEFAULT LOWER(JSON_VALUE(command, '$[1]'));
    DECLARE given INT DEFAULT JSON_LENGTH(command) - 1;
    DECLARE arity INT;
    IF JSON_EXTRACT(command, '$[0]') NOT REGEXP '^([0-9]|1[0-5])$' THEN
        CALL refuse('the database must be from 0 to 15');
    ELSEIF name = 'invalidate' THEN
        SET arity = 2;
    ELSEIF name IN ('eval', 'evalsha', 'fcall') THEN
        IF NOT allows_scripts THEN
            CALL refuse('a script needs the procedure triune.apply_with_scripts');
        END IF;
        SET arity = -3;
    ELSEIF name = 'xgroup' THEN
        SET arity = JSON_VALUE(arities, CONCAT('$."xgroup|', LOWER(JSON_VALUE(command, '$[2]')), '"'));
    ELSEIF name REGEXP '^[a-z.]+$' THEN
        SET arity = JSON_VALUE(arities, CONCAT('$."', name, '"'));
    END IF;
    IF arity IS NULL THEN
        CALL refuse(CONCAT(QUOTE(LEFT(name, 100)), ' is not a Redis command that writes data'));
    ELSEIF given < ABS(arity) OR arity > 0 AND given > arity THEN
        CALL refuse(CONCAT('wrong number of arguments for ', QUOTE(name)));
    END IF;
END //

CREATE OR REPLACE PROCEDURE check_produce(command LONGTEXT)
BEGIN
    DECLARE topic LONGTEXT DEFAULT JSON_VALUE(command, '$[1]');
    DECLARE given INT DEFAULT JSON_LENGTH(command);
    -- After the name, the topic, the key and the value. An unknown option makes it NULL.
    DECLARE at INT DEFAULT 4;
    IF (topic NOT REGEXP '[^A-Za-z0-9._-]' AND LENGTH(topic) <= 249 AND topic NOT IN ('', '.', '..')) IS NOT TRUE THEN
        CALL refuse(CONCAT(QUOTE(LEFT(topic, 250)), ' is not a topic name: use 1 to 249 ASCII letters, digits, ".", "_" or "-"'));
    END IF;
    WHILE at < given DO
        SET at = at + CASE UPPER(JSON_VALUE(command, CONCAT('$[', at, ']')))
            WHEN 'NOKEY' THEN 1
            WHEN 'NOVALUE' THEN 1
            WHEN 'PARTITION' THEN IF(JSON_VALUE(command, CONCAT('$[', at + 1, ']')) REGEXP '^[0-9]{1,9}$', 2, NULL)
            WHEN 'HEADER' THEN 3
        END;
    END WHILE;
    IF NOT at <=> given THEN
        CALL refuse('expected MQ.PRODUCE topic key value [PARTITION n] [NOKEY] [NOVALUE] [HEADER name value]...');
    END IF;
END //

CREATE OR REPLACE PROCEDURE check_command(command LONGTEXT, allows_scripts BOOLEAN)
BEGIN
    DECLARE name LONGTEXT DEFAULT UPPER(JSON_VALUE(command, '$[0]'));
    DECLARE target LONGBLOB DEFAULT JSON_UNQUOTE(JSON_EXTRACT(command, '$[1]'));
    IF LOCATE('{', command) THEN
        CALL check_hex(command);
        SET target = COALESCE(UNHEX(hex_of(JSON_EXTRACT(command, '$[1]'))), target);
    END IF;
    IF NOT JSON_TYPE(command) <=> 'ARRAY' THEN
        CALL refuse('each command must be a JSON array');
    ELSEIF EXISTS (SELECT 1 FROM JSON_TABLE(command, '$[*]' COLUMNS (arg JSON PATH '$')) AS args WHERE COALESCE(arg, 'null') = 'null') THEN
        CALL refuse('an argument is NULL');
    ELSEIF JSON_TYPE(JSON_EXTRACT(command, '$[0]')) = 'INTEGER' THEN
        CALL check_redis(command, allows_scripts);
    ELSEIF name = 'MQ.PRODUCE' THEN
        CALL check_produce(command);
    ELSEIF (name IN ('KV.PUT', 'KV.DEL')) IS NOT TRUE THEN
        CALL refuse('a command begins with the number of a Redis database, KV.PUT, KV.DEL or MQ.PRODUCE');
    ELSEIF JSON_LENGTH(command) <> IF(name = 'KV.PUT', 3, 2) THEN
        CALL refuse(CONCAT('wrong number of arguments for ', QUOTE(name)));
    ELSEIF LENGTH(target) = 0 OR target LIKE '.triune/%' THEN
        CALL refuse('a key must not be empty or begin with ".triune/"');
    END IF;
END //

CREATE OR REPLACE PROCEDURE append(commands LONGTEXT, allows_scripts BOOLEAN)
BEGIN
    -- A variable, so that statement-based replication repeats the value.
    DECLARE id BINARY(16) DEFAULT UNHEX(REPLACE(UUID(), '-', ''));
    IF (JSON_VALID(commands) AND JSON_TYPE(commands) = 'ARRAY' AND JSON_LENGTH(commands) BETWEEN 1 AND 1000) IS NOT TRUE THEN
        CALL refuse('expected a JSON array of 1 to 1000 commands');
    ELSEIF LENGTH(commands) > 1000000 THEN
        CALL refuse(CONCAT('the call has ', LENGTH(commands), ' bytes, and the limit is 1000000'));
    END IF;
    FOR item IN (SELECT command FROM JSON_TABLE(commands, '$[*]' COLUMNS (command JSON PATH '$')) AS items) DO
        CALL check_command(item.command, allows_scripts);
    END FOR;
    INSERT INTO calls VALUES (NULL, id, UTC_TIMESTAMP(3), LENGTH(commands), commands);
END //

-- Call it after the transaction's writes: their row locks are what orders it among other transactions.
CREATE OR REPLACE PROCEDURE apply(commands LONGTEXT) SQL SECURITY DEFINER
CALL append(commands, FALSE) //

-- The same, but the commands may include EVAL, EVALSHA and FCALL. It is a procedure of its own so that it has its own grant.
CREATE OR REPLACE PROCEDURE apply_with_scripts(commands LONGTEXT) SQL SECURITY DEFINER
CALL append(commands, TRUE) //

-- What Triune calls.

-- Fails on a replica.
CREATE OR REPLACE PROCEDURE check_server() SQL SECURITY DEFINER
BEGIN
    CALL check_primary();
    CALL check_no_replication();
END //

CREATE OR REPLACE FUNCTION server_status(name TEXT) RETURNS TEXT READS SQL DATA
RETURN (SELECT variable_value FROM information_schema.global_status WHERE variable_name = name COLLATE utf8mb4_general_ci) //

-- A replica need not be read-only. Reading the status is slow, so an idle poll skips this.
CREATE OR REPLACE PROCEDURE check_no_replication()
BEGIN
    IF server_status('SLAVES_RUNNING') > 0 THEN
        SIGNAL SQLSTATE '25006' SET MESSAGE_TEXT = 'triune: this server replicates from another; connect to the primary';
    END IF;
END //

-- Why a call can be applied and then lost, or NULL.
CREATE OR REPLACE FUNCTION durability_risk() RETURNS TEXT READS SQL DATA
RETURN CASE
    WHEN @@global.rpl_semi_sync_master_enabled AND server_status('RPL_SEMI_SYNC_MASTER_STATUS') <> 'ON'
        THEN 'semi-synchronous replication has lapsed; start a replica, and raise rpl_semi_sync_master_timeout'
    WHEN @@global.innodb_flush_log_at_trx_commit NOT IN (1, 3) OR @@global.log_bin AND @@global.sync_binlog <> 1
        THEN 'a commit is visible before it is on disk; set innodb_flush_log_at_trx_commit = 1, and sync_binlog = 1 with a binary log'
END //

-- The server would not refuse our writes by itself, because the definer may write in spite of read_only.
CREATE OR REPLACE PROCEDURE check_primary()
BEGIN
    IF CAST(@@global.read_only AS CHAR) NOT IN ('0', 'OFF') THEN
        SIGNAL SQLSTATE '25006' SET MESSAGE_TEXT = 'triune: this server is read-only; connect to the primary';
    END IF;
END //

-- Returns two results from one snapshot: the oldest calls, and the state. It always starts at the lowest seq, because a
-- later one can become visible before an earlier one. While retries wait, it returns only those, with the seq 0.
--
-- A commit can be visible before a semi-synchronous replica has it. So a read that finds calls ends with a write, which
-- waits for the replica, and with it for all earlier commits.
CREATE OR REPLACE PROCEDURE read_page(calls_max BIGINT UNSIGNED, bytes_max BIGINT UNSIGNED) SQL SECURITY DEFINER
BEGIN
    DECLARE taken, more_until BIGINT UNSIGNED;
    DECLARE has_retries BOOLEAN;
    CALL check_primary();
    SET TRANSACTION ISOLATION LEVEL REPEATABLE READ;
    START TRANSACTION READ ONLY, WITH CONSISTENT SNAPSHOT;
    -- SELECT INTO reads the snapshot. A subquery of IF or SET would lock rows, and wait for a call that is not committed.
    SELECT EXISTS (SELECT 1 FROM retries) INTO has_retries;
    IF has_retries THEN
        SELECT COUNT(*) INTO taken FROM (
            SELECT bytes, SUM(bytes) OVER (ORDER BY seq, called_at, txn) AS total
            FROM (SELECT seq, called_at, txn, bytes FROM retries ORDER BY seq, called_at, txn LIMIT calls_max) AS oldest
        ) AS summed WHERE total <= bytes_max OR total = bytes;
        SELECT txn, 0, TIMESTAMPDIFF(MICROSECOND, '1970-01-01', called_at) DIV 1000, commands, failed
        FROM retries ORDER BY seq, called_at, txn LIMIT taken;
        SELECT COALESCE((SELECT MAX(seq) FROM calls), (SELECT 0 FROM retries LIMIT taken, 1)) INTO more_until;
    ELSE
        SELECT MAX(seq) INTO taken FROM (
            SELECT seq, bytes, SUM(bytes) OVER (ORDER BY seq) AS total
            FROM (SELECT seq, bytes FROM calls ORDER BY seq LIMIT calls_max) AS oldest
        ) AS summed WHERE total <= bytes_max OR total = bytes;
        SELECT txn, seq, TIMESTAMPDIFF(MICROSECOND, '1970-01-01', called_at) DIV 1000, commands, NULL
        FROM calls WHERE seq <= taken ORDER BY seq;
        SELECT MAX(seq) INTO more_until FROM calls WHERE seq > taken;
    END IF;
    -- The aggregates give a row even if the table has none.
    SELECT triune.version(), MAX(cluster), CAST(COALESCE(MAX(batch), 0) AS UNSIGNED), MAX(is_knocked) IS TRUE, more_until FROM state;
    COMMIT;
    IF taken > 0 THEN
        CALL check_no_replication();
        IF @@global.rpl_semi_sync_master_enabled THEN
            -- The lock keeps the attempts of a reader that has timed out from piling up.
            IF NOT GET_LOCK('triune.confirmations', 5) <=> 1 THEN
                SIGNAL SQLSTATE 'HY000' SET MESSAGE_TEXT = 'triune: no semi-synchronous replica has acknowledged the last read';
            END IF;
            INSERT INTO confirmations VALUES (1, 1) ON DUPLICATE KEY UPDATE count = count + 1;
            DO RELEASE_LOCK('triune.confirmations');
        END IF;
    END IF;
END //

-- If the state is the expected one: deletes the calls `ids`, and sets the state. First it copies those that `reasons`
-- names to `rejected`; each item is [id, reason]. `rewind_batch` is where
-- the cluster stood before it adopted this outbox. If `from_batch` is NULL, any batch of `from_cluster` is expected.
CREATE OR REPLACE PROCEDURE settle(
    from_cluster TEXT, from_batch BIGINT UNSIGNED, to_cluster TEXT, to_batch BIGINT UNSIGNED,
    ids LONGTEXT, reasons LONGTEXT, rewind_batch BIGINT UNSIGNED
) SQL SECURITY DEFINER
BEGIN
    DECLARE is_current, has_retries BOOLEAN;
    DECLARE id BINARY(16);
    CALL check_primary();
    -- Otherwise looking for an id that is gone would lock a gap, and hold up the application's inserts.
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    START TRANSACTION;
    INSERT INTO state VALUES (1, NULL, 0, FALSE) ON DUPLICATE KEY UPDATE batch = batch;
    SELECT cluster <=> from_cluster AND batch = COALESCE(from_batch, batch), batch INTO is_current, from_batch
    FROM state FOR UPDATE;
    IF is_current THEN
        FOR item IN (
            SELECT * FROM JSON_TABLE(reasons, '$[*]' COLUMNS (
                hex CHAR(32) PATH '$[0]', reason LONGTEXT PATH '$[1]'
            )) AS items
        ) DO
            SET id = UNHEX(item.hex);
            REPLACE INTO rejected
            SELECT txn, commands, item.reason, called_at, UTC_TIMESTAMP(3), seq, NULL FROM calls WHERE txn = id;
            REPLACE INTO rejected
            SELECT txn, commands, item.reason, called_at, UTC_TIMESTAMP(3), seq, retries.failed
            FROM retries WHERE txn = id;
        END FOR;
        SET has_retries = EXISTS (SELECT 1 FROM retries);
        -- One id a statement. With a list the server may scan the table, and wait for an insert that is not committed.
        FOR item IN (SELECT * FROM JSON_TABLE(ids, '$[*]' COLUMNS (hex CHAR(32) PATH '$')) AS items) DO
            SET id = UNHEX(item.hex);
            DELETE FROM calls WHERE txn = id;
            IF has_retries THEN
                DELETE FROM retries WHERE txn = id;
            END IF;
        END FOR;
        IF rewind_batch < from_batch THEN
            SET id = UNHEX(REPLACE(UUID(), '-', ''));
            INSERT INTO rejected VALUES (id, '[]', CONCAT(
                'the calls of the batches ', rewind_batch + 1, ' to ', from_batch, ' are missing in this cluster, and ',
                'MariaDB keeps no history from which to apply them again'
            ), UTC_TIMESTAMP(3), UTC_TIMESTAMP(3), 0, NULL);
        END IF;
        UPDATE state SET cluster = to_cluster, batch = to_batch, is_knocked = FALSE;
    END IF;
    COMMIT;
    SELECT is_current IS TRUE;
END //

-- Asks whether a reader runs. Its next settlement is the answer.
CREATE OR REPLACE PROCEDURE knock() SQL SECURITY DEFINER
BEGIN
    CALL check_primary();
    INSERT INTO state VALUES (1, NULL, 0, TRUE) ON DUPLICATE KEY UPDATE is_knocked = TRUE;
    SELECT TRUE;
END //

-- Makes the rejected calls wait again, and returns their number. Notices stay.
CREATE OR REPLACE PROCEDURE retry() SQL SECURITY DEFINER
BEGIN
    DECLARE moved BIGINT UNSIGNED DEFAULT 0;
    DECLARE id BINARY(16);
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;
    CALL check_primary();
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    START TRANSACTION;
    -- The lock on the state keeps out settlements and other retries.
    INSERT INTO state VALUES (1, NULL, 0, FALSE) ON DUPLICATE KEY UPDATE batch = batch;
    FOR item IN (SELECT txn FROM rejected WHERE commands <> '[]' FOR UPDATE) DO
        -- Triune remembers the old id as done.
        SET id = UNHEX(REPLACE(UUID(), '-', ''));
        INSERT INTO retries SELECT seq, id, called_at, LENGTH(commands), commands, failed FROM rejected WHERE txn = item.txn;
        DELETE FROM rejected WHERE txn = item.txn;
        SET moved = moved + 1;
    END FOR;
    COMMIT;
    SELECT moved;
END //

-- Returns the first calls whose seq is in one of the ranges [low, high], and then whether a limit was reached.
CREATE OR REPLACE PROCEDURE read_ranges(ranges LONGTEXT) SQL SECURITY DEFINER
BEGIN
    -- A call counts as 1,000 bytes more than it has, which also limits their number.
    DECLARE bytes_left BIGINT DEFAULT 1000000;
    DECLARE low, high, last, used BIGINT;
    CALL check_primary();
    SET TRANSACTION ISOLATION LEVEL REPEATABLE READ;
    START TRANSACTION READ ONLY, WITH CONSISTENT SNAPSHOT;
    FOR item IN (SELECT * FROM JSON_TABLE(ranges, '$[*]' COLUMNS (low BIGINT PATH '$[0]', high BIGINT PATH '$[1]')) AS items) DO
        SET low = item.low, high = item.high;
        SELECT MIN(seq) INTO last FROM calls WHERE seq BETWEEN low AND high;
        IF bytes_left > 0 AND last IS NOT NULL THEN
            SELECT MAX(seq), MAX(total) INTO last, used FROM (
                SELECT seq, cost, SUM(cost) OVER (ORDER BY seq) AS total
                FROM (SELECT seq, bytes + 1000 AS cost FROM calls WHERE seq BETWEEN low AND high ORDER BY seq LIMIT 1000) AS oldest
            ) AS summed WHERE total - cost < bytes_left;
            SELECT seq, commands FROM calls WHERE seq BETWEEN low AND last ORDER BY seq;
            SET bytes_left = bytes_left - used;
        END IF;
    END FOR;
    COMMIT;
    SELECT bytes_left <= 0;
END //

CREATE OR REPLACE PROCEDURE backlog() SQL SECURITY DEFINER
BEGIN
    SELECT COUNT(*) + (SELECT COUNT(*) FROM retries),
           GREATEST(COALESCE(TIMESTAMPDIFF(MICROSECOND, MIN(called_at), UTC_TIMESTAMP(3)), 0), 0) DIV 1000,
           (SELECT COUNT(*) FROM rejected), durability_risk()
    FROM calls;
END //

-- For the console. Returns the newest reasons, each once, and then a second result, which is never empty.
CREATE OR REPLACE PROCEDURE list_rejections(rows_max BIGINT UNSIGNED) SQL SECURITY DEFINER
BEGIN
    SELECT LEFT(reason, 1000), COUNT(*), TIMESTAMPDIFF(MICROSECOND, '1970-01-01', MAX(rejected_at)) DIV 1000
    FROM rejected GROUP BY 1 ORDER BY 3 DESC, 1 LIMIT rows_max;
    SELECT TRUE;
END //

-- Last, so that Triune reads nothing from a migration that has stopped halfway.
CREATE OR REPLACE FUNCTION triune.version() RETURNS INT DETERMINISTIC NO SQL RETURN 4 //

DELIMITER ;
