-- The tables of version 1, with one call that waits and one that was rejected.

CREATE DATABASE triune CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
USE triune;

CREATE TABLE IF NOT EXISTS calls (
    seq       BIGINT UNSIGNED AUTO_INCREMENT PRIMARY KEY,
    txn       BINARY(16)  NOT NULL UNIQUE,
    called_at DATETIME(3) NOT NULL,
    bytes     INT         NOT NULL,
    commands  LONGTEXT    NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS state (
    id      TINYINT PRIMARY KEY CHECK (id = 1),
    cluster TEXT,
    batch   BIGINT UNSIGNED NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS rejected (
    txn         BINARY(16)  PRIMARY KEY,
    commands    LONGTEXT    NOT NULL,
    reason      LONGTEXT    NOT NULL,
    called_at   DATETIME(3) NOT NULL,
    rejected_at DATETIME(3) NOT NULL
) ENGINE = InnoDB;

INSERT INTO state VALUES (1, 'ours', 7);
INSERT INTO calls VALUES (NULL, UNHEX(MD5('waiting')), UTC_TIMESTAMP(3), 23, '[["KV.DEL", "waiting"]]');
INSERT INTO rejected VALUES (UNHEX(MD5('rejected')), '[["KV.DEL", "rejected"]]', 'no right', UTC_TIMESTAMP(3), UTC_TIMESTAMP(3));
