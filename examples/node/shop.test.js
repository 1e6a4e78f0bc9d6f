import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { after, before, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { eq, sql, TransactionRollbackError } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { migrate } from "drizzle-orm/node-postgres/migrator";
import { Redis } from "ioredis";
import { SqlQueue } from "./adapter.cjs";
import { CACHE, pay, show } from "./orders.js";
import { orders } from "./schema.js";

const DATABASE_URL = "postgres:///test_shop";
const { REDIS_URL } = process.env;
const db = drizzle(DATABASE_URL);
const server = drizzle("postgres:///postgres");

// Each run gets a new database. Triune does not read one that an earlier cluster has read.
before(async () => {
  await server.execute("DROP DATABASE IF EXISTS test_shop");
  await server.execute("CREATE DATABASE test_shop");
  await migrate(db, { migrationsFolder: "drizzle" });
});

after(async () => {
  await db.$client.end();
  await server.execute("DROP DATABASE test_shop");
  await server.$client.end();
});

test("a payment makes its calls", async (t) => {
  const add = t.mock.fn(); // A real queue connects to Triune.
  await rolledBack(async (tx) => {
    await tx.insert(orders).values({ id: 1, amount: 30 });
    await pay(tx, { within: () => ({ add }) }, 1);
    const { rows } = await tx.execute(sql`SELECT command, args FROM triune.pending ORDER BY n`);
    assert.deepEqual(rows, [
      { command: "INVALIDATE", args: ["order:1"] },
      { command: "MQ.PRODUCE", args: ["orders", "1", '{"amount":30}'] },
    ]);
  });
  assert.deepEqual(add.mock.calls.map((call) => call.arguments), [["ship", { id: 1 }]]);
});

test("a payment takes effect", { skip: !REDIS_URL && "needs `triune dev --`" }, async (t) => {
  const state = new Redis(REDIS_URL);
  const cache = new Redis(REDIS_URL, { db: CACHE });
  const queue = new SqlQueue("shipping", { connection: { url: REDIS_URL } });
  t.after(() => Promise.all([state.quit(), cache.quit(), queue.close()]));
  await queue.install();
  await db.insert(orders).values({ id: 2, amount: 30 });
  assert.equal(await show(db, cache, 2), "new");

  await pay(db, queue, 2);
  await state.call("SOURCE.WAIT", "shop", 30_000);
  assert.equal(await show(db, cache, 2), "paid");

  for (const program of ["worker.js", "billing.js"]) {
    const child = fork(program, { env: { ...process.env, DATABASE_URL } });
    t.after(() => child.kill());
  }
  await waitUntil("the order is shipped", async () => (await db.$count(orders, eq(orders.shipped, true))) === 1);
  await waitUntil("the order is billed", async () => (await state.get("revenue")) === "30");
});

async function rolledBack(body) {
  try {
    await db.transaction(async (tx) => {
      await body(tx);
      tx.rollback();
    });
  } catch (error) {
    if (!(error instanceof TransactionRollbackError)) throw error;
  }
}

async function waitUntil(what, condition) {
  const deadline = Date.now() + 30_000;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `timed out waiting until ${what}`);
    await setTimeout(50);
  }
}
