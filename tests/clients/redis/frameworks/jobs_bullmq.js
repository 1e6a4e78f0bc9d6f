// A producer or a worker of BullMQ for ../test_frameworks.py.
const { appendFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const options = { connection: { url: process.env.REDIS_URL } };

async function produce() {
  const queue = new Queue("jobs", options).on("error", console.error);
  for await (const name of createInterface({ input: process.stdin })) {
    console.log(await queue.add(name, {}).then(() => "queued", (error) => (console.error(error), "failed")), name);
  }
}

async function finish(job) {
  await sleep(50);
  appendFileSync(process.env.DONE, `${job.name}\n`);
}

if (process.argv[2] === "produce") produce();
else new Worker("jobs", finish, options).on("error", console.error);
