CREATE TABLE orders (
    id      bigint PRIMARY KEY,
    amount  integer NOT NULL,
    paid    boolean NOT NULL DEFAULT false,
    shipped boolean NOT NULL DEFAULT false
);
