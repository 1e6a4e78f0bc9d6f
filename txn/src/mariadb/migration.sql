-- Triune as the outbox of a MariaDB server, version 10.6 or later.
--
-- The commands that a transaction gives to triune.apply take effect in Triune exactly once, together, and only if the
-- transaction commits. Run this script with the client `mariadb`; it can be run again. Then:
--
--     GRANT EXECUTE ON PROCEDURE triune.apply TO the_user_of_your_application;
--     GRANT EXECUTE ON triune.* TO the_user_in_the_url_of_triune;

-- A procedure keeps the mode in which it was created.
SET NAMES utf8mb4, sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION';

CREATE DATABASE IF NOT EXISTS triune CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
USE triune;

-- One row for each call of triune.apply. There are no deferred triggers, so seq is drawn at the call, not at the commit.
-- `txn` identifies the row, because a promoted replica can issue a seq again.
CREATE TABLE IF NOT EXISTS calls (
    seq       BIGINT UNSIGNED AUTO_INCREMENT PRIMARY KEY,
    txn       BINARY(16)  NOT NULL UNIQUE,
    called_at DATETIME(3) NOT NULL,
    bytes     INT         NOT NULL,
    commands  LONGTEXT    NOT NULL
) ENGINE = InnoDB;

-- One row: the cluster that reads this server, and its last batch that was deleted here.
CREATE TABLE IF NOT EXISTS state (
    id      TINYINT PRIMARY KEY CHECK (id = 1),
    cluster TEXT,
    batch   BIGINT UNSIGNED NOT NULL
) ENGINE = InnoDB;
INSERT INTO state VALUES (1, NULL, 0) ON DUPLICATE KEY UPDATE id = id;

-- The calls that Triune can never apply. Delete them when you have dealt with them. Times are in UTC.
CREATE TABLE IF NOT EXISTS rejected (
    txn         BINARY(16)  PRIMARY KEY,
    commands    LONGTEXT    NOT NULL,
    reason      LONGTEXT    NOT NULL,
    called_at   DATETIME(3) NOT NULL,
    rejected_at DATETIME(3) NOT NULL
) ENGINE = InnoDB;

DELIMITER //

CREATE OR REPLACE PROCEDURE refuse(message TEXT)
BEGIN
    SET message = LEFT(CONCAT('triune: ', message), 500);
    SIGNAL SQLSTATE '22023' SET MESSAGE_TEXT = message;
END //

CREATE OR REPLACE PROCEDURE check_redis(command LONGTEXT)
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
        "pfmerge":-2, "psetex":4, "rename":3, "renamenx":3, "restore":-4, "rpop":-2, "rpoplpush":3, "rpush":-3,
        "rpushx":-3, "sadd":-3, "sdiffstore":-3, "set":-3, "setbit":4, "setex":4, "setnx":3, "setrange":4,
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

CREATE OR REPLACE PROCEDURE check_command(command LONGTEXT)
BEGIN
    DECLARE name LONGTEXT DEFAULT UPPER(JSON_VALUE(command, '$[0]'));
    DECLARE target LONGTEXT DEFAULT JSON_UNQUOTE(JSON_EXTRACT(command, '$[1]'));
    IF NOT JSON_TYPE(command) <=> 'ARRAY' THEN
        CALL refuse('each command must be a JSON array');
    ELSEIF EXISTS (SELECT 1 FROM JSON_TABLE(command, '$[*]' COLUMNS (arg JSON PATH '$')) AS args WHERE COALESCE(arg, 'null') = 'null') THEN
        CALL refuse('an argument is NULL');
    ELSEIF JSON_TYPE(JSON_EXTRACT(command, '$[0]')) = 'INTEGER' THEN
        CALL check_redis(command);
    ELSEIF name = 'MQ.PRODUCE' THEN
        CALL check_produce(command);
    ELSEIF (name IN ('KV.PUT', 'KV.DEL')) IS NOT TRUE THEN
        CALL refuse('a command begins with the number of a Redis database, KV.PUT, KV.DEL or MQ.PRODUCE');
    ELSEIF JSON_LENGTH(command) <> IF(name = 'KV.PUT', 3, 2) THEN
        CALL refuse(CONCAT('wrong number of arguments for ', QUOTE(name)));
    ELSEIF target = '' OR target LIKE '.triune/%' THEN
        CALL refuse('a key must not be empty or begin with ".triune/"');
    END IF;
END //

-- Call it after the transaction's writes: their row locks are what orders it among other transactions.
CREATE OR REPLACE PROCEDURE apply(commands LONGTEXT) SQL SECURITY DEFINER
BEGIN
    -- A variable, so that statement-based replication repeats the value.
    DECLARE id BINARY(16) DEFAULT UNHEX(REPLACE(UUID(), '-', ''));
    IF (JSON_VALID(commands) AND JSON_TYPE(commands) = 'ARRAY' AND JSON_LENGTH(commands) BETWEEN 1 AND 1000) IS NOT TRUE THEN
        CALL refuse('expected a JSON array of 1 to 1000 commands');
    ELSEIF LENGTH(commands) > 1000000 THEN
        CALL refuse(CONCAT('the call has ', LENGTH(commands), ' bytes, and the limit is 1000000'));
    END IF;
    FOR item IN (SELECT command FROM JSON_TABLE(commands, '$[*]' COLUMNS (command JSON PATH '$')) AS items) DO
        CALL check_command(item.command);
    END FOR;
    INSERT INTO calls VALUES (NULL, id, UTC_TIMESTAMP(3), LENGTH(commands), commands);
END //

-- What Triune calls.

-- Fails on a replica. Returns the settings under which Triune can apply a call that is later lost.
CREATE OR REPLACE PROCEDURE check_server() SQL SECURITY DEFINER
BEGIN
    CALL check_primary();
    SELECT 'a commit is visible before a semi-synchronous replica has it; set rpl_semi_sync_master_wait_point = AFTER_SYNC'
    FROM DUAL WHERE @@global.rpl_semi_sync_master_enabled AND @@global.rpl_semi_sync_master_wait_point = 'AFTER_COMMIT'
    UNION ALL
    SELECT 'a commit is visible before it is on disk; set innodb_flush_log_at_trx_commit = 1, and sync_binlog = 1 with a binary log'
    FROM DUAL WHERE @@global.innodb_flush_log_at_trx_commit NOT IN (1, 3) OR @@global.log_bin AND @@global.sync_binlog <> 1;
END //

-- The server would not refuse our writes by itself, because the definer may write in spite of read_only.
CREATE OR REPLACE PROCEDURE check_primary()
BEGIN
    IF CAST(@@global.read_only AS CHAR) NOT IN ('0', 'OFF') THEN
        SIGNAL SQLSTATE '25006' SET MESSAGE_TEXT = 'triune: this server is read-only; connect to the primary';
    END IF;
END //

-- Returns two results from one snapshot: the oldest calls, and the state. It always starts at the lowest seq, because a
-- later one can become visible before an earlier one.
CREATE OR REPLACE PROCEDURE read_page(calls_max BIGINT UNSIGNED, bytes_max BIGINT UNSIGNED) SQL SECURITY DEFINER
BEGIN
    DECLARE last BIGINT UNSIGNED;
    CALL check_primary();
    SET TRANSACTION ISOLATION LEVEL REPEATABLE READ;
    START TRANSACTION READ ONLY, WITH CONSISTENT SNAPSHOT;
    SELECT MAX(seq) INTO last FROM (
        SELECT seq, bytes, SUM(bytes) OVER (ORDER BY seq) AS total
        FROM (SELECT seq, bytes FROM calls ORDER BY seq LIMIT calls_max) AS oldest
    ) AS summed WHERE total <= bytes_max OR total = bytes;
    SELECT txn, seq, commands FROM calls WHERE seq <= last ORDER BY seq;
    SELECT cluster, batch, (SELECT MAX(seq) FROM calls WHERE seq > last) FROM state;
    COMMIT;
END //

-- If the state is the expected one: deletes the applied calls, moves the rejected ones, and sets the state.
CREATE OR REPLACE PROCEDURE settle(
    from_cluster TEXT, from_batch BIGINT UNSIGNED, to_cluster TEXT, to_batch BIGINT UNSIGNED,
    ids LONGTEXT, reasons LONGTEXT
) SQL SECURITY DEFINER
BEGIN
    DECLARE is_current BOOLEAN;
    DECLARE id BINARY(16);
    CALL check_primary();
    -- Otherwise looking for an id that is gone would lock a gap, and hold up the application's inserts.
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    START TRANSACTION;
    SELECT cluster <=> from_cluster AND batch = from_batch INTO is_current FROM state FOR UPDATE;
    IF is_current THEN
        FOR item IN (
            SELECT * FROM JSON_TABLE(reasons, '$[*]' COLUMNS (hex CHAR(32) PATH '$[0]', reason LONGTEXT PATH '$[1]')) AS items
        ) DO
            SET id = UNHEX(item.hex);
            REPLACE INTO rejected SELECT txn, commands, item.reason, called_at, UTC_TIMESTAMP(3) FROM calls WHERE txn = id;
        END FOR;
        -- One id a statement. With a list the server may scan the table, and wait for an insert that is not committed.
        FOR item IN (SELECT * FROM JSON_TABLE(ids, '$[*]' COLUMNS (hex CHAR(32) PATH '$')) AS items) DO
            SET id = UNHEX(item.hex);
            DELETE FROM calls WHERE txn = id;
        END FOR;
        UPDATE state SET cluster = to_cluster, batch = to_batch;
    END IF;
    COMMIT;
    SELECT is_current IS TRUE;
END //

CREATE OR REPLACE PROCEDURE backlog() SQL SECURITY DEFINER
BEGIN
    SELECT COUNT(*), GREATEST(COALESCE(TIMESTAMPDIFF(MICROSECOND, MIN(called_at), UTC_TIMESTAMP(3)), 0), 0) DIV 1000,
           (SELECT COUNT(*) FROM rejected)
    FROM calls;
END //

DELIMITER ;
