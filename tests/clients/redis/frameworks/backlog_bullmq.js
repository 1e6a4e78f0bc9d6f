// Usage: backlog_bullmq.js URL JOBS. One script drains all waiting jobs, and another removes the completed ones.
const assert = require("node:assert/strict");
const { Queue, Worker } = require("bullmq");

const connection = { url: process.argv[2] };
const backlog = Number(process.argv[3]);
const queue = new Queue("backlog", { connection });

async function add(count) {
  for (let first = 0; first < count; first += 500) {
    const length = Math.min(500, count - first);
    await queue.addBulk(Array.from({ length }, (_, at) => ({ name: "mail", data: { number: first + at } })));
  }
}

async function complete(count, options) {
  const worker = new Worker("backlog", async () => "sent", { connection, ...options });
  await new Promise((resolve, reject) => {
    worker.on("completed", () => --count === 0 && resolve());
    worker.on("failed", (_, error) => reject(error));
    worker.on("error", reject);
  });
  await worker.close();
}

async function main() {
  await add(backlog);
  assert.equal(await queue.getWaitingCount(), backlog);
  await queue.drain();
  assert.equal(await queue.getWaitingCount(), 0);

  await add(backlog);
  await complete(backlog, { concurrency: 100 });
  assert.equal(await queue.getCompletedCount(), backlog);
  await add(1);
  await complete(1, { removeOnComplete: { count: 100 } });
  assert.deepEqual(await queue.getJobCounts("completed", "failed"), { completed: 100, failed: 0 });
  await queue.close();
}

main();
