// Pays 100 orders, and rolls every tenth payment back. A stock BullMQ worker must then ship exactly the paid orders.
const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Worker } = require("bullmq");
const { Client } = require("pg");
const { SqlQueue } = require("./adapter");

const connection = { host: "127.0.0.1", port: Number(process.env.REDIS_PORT) };
const queue = new SqlQueue("orders", { connection });

async function pay(sql, id) {
  await sql.query("BEGIN");
  try {
    await sql.query("UPDATE orders SET state = 'paid' WHERE id = $1", [id]);
    await queue.within(sql).add("ship", { id });
    await queue.within(sql).addBulk([
      { name: "invoice", data: { id }, opts: { priority: 1 } },
      { name: "ask for a review", data: { id }, opts: { delay: 3_600_000 } },
    ]);
    if (id % 10 === 0) throw new RangeError("the card was declined");
    await sql.query("COMMIT");
  } catch (error) {
    await sql.query("ROLLBACK");
    if (!(error instanceof RangeError)) throw error;
  }
}

async function main() {
  const sql = new Client();
  await sql.connect();
  await sql.query("CREATE TABLE orders AS SELECT id, 'new' AS state FROM generate_series(1, 100) AS id");
  await queue.install();

  for (let id = 1; id <= 100; id++) await pay(sql, id);
  const paid = (await sql.query("SELECT id FROM orders WHERE state = 'paid' ORDER BY id")).rows.map((row) => row.id);
  console.log(`paid ${paid.length} orders, and rolled ${100 - paid.length} payments back`);

  const redis = await queue.backend.connection.client;
  await redis.call("SOURCE.WAIT", "shop", 60_000);
  assert.deepEqual((await sql.query("SELECT reason FROM triune.rejected")).rows, []);
  const counts = await queue.getJobCounts("waiting", "prioritized", "delayed");
  assert.deepEqual(counts, { waiting: paid.length, prioritized: paid.length, delayed: paid.length });
  console.log(`jobs: ${counts.waiting} waiting, ${counts.prioritized} prioritized, ${counts.delayed} delayed`);

  const done = { ship: [], invoice: [] };
  const worker = new Worker("orders", async (job) => done[job.name].push(job.data.id), { connection });
  while ((await queue.getCompletedCount()) < 2 * paid.length) await sleep(100);
  assert.deepEqual(done, { ship: paid, invoice: paid });
  console.log(`shipped and invoiced, in the order of the commits: ${paid.length}`);
  await Promise.all([worker.close(), queue.close(), sql.end()]);
}

main();
