// The BullMQ load of the benchmark `apps`: node apps.js PORT QUEUE WINDOW SECONDS
// Adds jobs and processes them with default settings, with WINDOW jobs under way. Prints how many it has completed.
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [port, name, window, seconds] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port) };

function fail(error) {
  console.error(error);
  process.exit(1);
}

async function main() {
  const queue = new Queue(name, { connection }).on("error", fail);
  const worker = new Worker(name, async () => {}, { connection, concurrency: 50 }).on("error", fail);
  await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);

  let completed = 0;
  let underWay = 0;
  let isAdding = true;
  const add = () => {
    underWay++;
    queue.add("mail", { to: "someone@example.org" }).catch(fail);
  };
  worker.on("completed", () => {
    completed++;
    underWay--;
    if (isAdding) add();
  });
  for (let i = 0; i < Number(window); i++) add();
  await sleep(seconds * 1000);
  console.log(completed);

  // The next run starts with an empty queue.
  isAdding = false;
  while (underWay > 0) await sleep(10);
  await Promise.all([worker.close(), queue.close()]);
}

main().catch(fail);
