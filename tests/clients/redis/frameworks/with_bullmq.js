// BullMQ: bulk jobs, priorities, delays, retries, progress, a flow, a schedule and cleanup.
const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");

const [own, ...others] = process.argv.slice(2).map((url) => ({ connection: { url } }));
const seen = { plain: [], ranked: [], tick: [] };

async function work(job) {
  seen[job.name]?.push(job.data.n);
  if (job.name === "flaky" && job.attemptsMade < 2) throw new Error("try again");
  if (job.name === "parent") return Object.values(await job.getChildrenValues()).reduce((a, b) => a + b);
  await job.updateProgress(100);
  return job.data.n * 2;
}

async function until(condition) {
  while (!(await condition())) await sleep(20);
}

async function main() {
  const [queue, events, flows] = [new Queue("q", own), new QueueEvents("q", own), new FlowProducer(own)];
  const start = (options) => new Worker("q", work, options).on("error", fail);
  const result = async (job) => (await job).waitUntilFinished(events);
  await events.waitUntilReady();

  for (const n of [3, 1, 2]) await queue.add("ranked", { n }, { priority: n });
  const workers = [start(others[0])];
  await until(() => seen.ranked.length === 3);
  assert.deepEqual(seen.ranked, [1, 2, 3]);

  workers.push(start(others[1]));
  await until(async () => (await queue.getWorkers()).length === 2);
  const numbers = [...Array(100).keys()];
  await queue.addBulk(numbers.map((n) => ({ name: "plain", data: { n }, opts: { delay: (n % 2) * 100 } })));
  await until(async () => (await queue.getCompletedCount()) === 103);
  assert.deepEqual(seen.plain.sort((a, b) => a - b), numbers);

  assert.equal(await result(queue.add("flaky", { n: 4 }, { attempts: 3, backoff: 50 })), 8);
  await assert.rejects(result(queue.add("flaky", { n: 4 })), /try again/);
  const children = [1, 2].map((n) => ({ name: "child", queueName: "q", data: { n } }));
  assert.equal(await result((await flows.add({ name: "parent", queueName: "q", children })).job), 6);

  await queue.upsertJobScheduler("clock", { every: 100 }, { name: "tick", data: { n: 0 } });
  await until(() => seen.tick.length >= 3);
  await queue.removeJobScheduler("clock");

  await Promise.all(workers.map((worker) => worker.close()));
  assert.equal((await queue.clean(0, 50)).length, 50);
  await queue.obliterate();
  assert.equal(await queue.getCompletedCount(), 0);
  await Promise.all([queue, events, flows].map((client) => client.close()));
}

function fail(error) {
  console.error(error);
  process.exit(1);
}

main().catch(fail);
