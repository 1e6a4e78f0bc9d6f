// Usage: sql_jobs.js produce | work | list
// The BullMQ side of test_sql_jobs.py. REDIS_PORT and DATABASE_URL name the servers.
const { randomUUID } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { Worker } = require("bullmq");
const { drizzle } = require("drizzle-orm/node-postgres");
const { Client } = require("pg");
const { SqlQueue } = require("../../examples/node/adapter.cjs");

// If the slot of this hash tag is in a data group, each batch of the source needs two-phase commit.
const options = { connection: { host: "127.0.0.1", port: Number(process.env.REDIS_PORT) }, prefix: "{a}" };
const JOB_OPTIONS = [{}, {}, { priority: 1 }, { delay: 200 }];

// The job has no id of its own, because BullMQ would then hide a duplicate.
async function order(queue, sql) {
  const token = randomUUID();
  await sql.query("INSERT INTO orders VALUES ($1)", [token]);
  const opts = JOB_OPTIONS[Math.floor(Math.random() * JOB_OPTIONS.length)];
  const jobs = queue.within(drizzle(sql));
  if (Math.random() < 0.5) await jobs.add(token, {}, opts);
  else await jobs.addBulk([{ name: token, data: {}, opts }]);
}

// Commits and rolls back transactions and savepoints, until its input ends. Prints how each transaction ended.
async function produce() {
  const queue = new SqlQueue("jobs", options).on("error", console.error);
  await queue.install();
  process.stdin.resume();
  while (!process.stdin.readableEnded) {
    const sql = new Client(process.env.DATABASE_URL).on("error", console.error);
    try {
      await sql.connect();
      while (!process.stdin.readableEnded) {
        await sql.query("BEGIN");
        await order(queue, sql);
        await sql.query("SAVEPOINT second");
        await order(queue, sql);
        if (Math.random() < 0.5) await sql.query("ROLLBACK TO second");
        const end = Math.random() < 0.25 ? "ROLLBACK" : "COMMIT";
        await sql.query(end);
        console.log(end);
        await sleep(50);
      }
    } catch (error) {
      // The table shows later whether the transaction has committed.
      console.error(error);
      await sleep(100);
    }
    await sql.end();
  }
  await queue.close();
}

// Prints each run: the token, the job's id, and how often BullMQ has found the job stalled. A job stalls if the reply that
// hands it to the worker is lost, or if its worker cannot report the result.
function work() {
  const run = async (job) => console.log(job.name, job.id, job.stalledCounter);
  const stalls = { lockDuration: 15_000, stalledInterval: 2_000, maxStalledCount: 100 };
  new Worker("jobs", run, { ...options, ...stalls, concurrency: 4 }).on("error", console.error);
}

// Prints the tokens of the jobs in each state, once the source has applied everything.
async function list() {
  const queue = new SqlQueue("jobs", options);
  await (await queue.backend.connection.client).call("SOURCE.WAIT", "shop", 100_000);
  const tokens = {};
  for (const state of ["delayed", "prioritized", "waiting", "active", "failed", "completed"]) {
    tokens[state] = (await queue.getJobs([state])).map((job) => job.name);
  }
  console.log(JSON.stringify(tokens));
  await queue.close();
}

({ produce, work, list })[process.argv[2]]();
