// Usage: tagged_bullmq.js run|list plain|cluster PORT
// The BullMQ side of faults/test_cache_scaling.py. Each queue has its own hash tag, so they are in different groups.
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const { Cluster } = require("ioredis");

const [role, kind, port] = process.argv.slice(2);
const address = { host: "127.0.0.1", port: Number(port) };
const connection = kind === "cluster" ? new Cluster([address]).on("error", console.error) : address;
const TAGS = ["a", "b", "c", "d"];
const JOB_OPTIONS = [{}, {}, { priority: 1 }, { delay: 200 }];
// A job stalls if the reply that hands it to the worker is lost, or if its worker cannot report the result.
const STALLS = { lockDuration: 15_000, stalledInterval: 2_000, maxStalledCount: 100 };

const options = (tag) => ({ connection, prefix: `{${tag}}` });
const queue = (tag) => new Queue("jobs", options(tag)).on("error", console.error);

// Adds jobs until its input ends. ioredis resends a command after a lost connection, so each job needs its own id.
async function produce(tag) {
  const jobs = queue(tag);
  for (let number = 0; !process.stdin.readableEnded; number++) {
    const jobId = `${tag}-${kind}-${number}`;
    const added = jobs.add("job", {}, { ...JOB_OPTIONS[number % JOB_OPTIONS.length], jobId });
    console.log(await added.then(() => "queued", (error) => (console.error(error), "failed")), jobId);
    await sleep(250);
  }
}

// "completed" follows only if the server has acknowledged the result.
function work(tag) {
  const start = async (job) => console.log("started", job.id, job.stalledCounter);
  new Worker("jobs", start, { ...options(tag), ...STALLS, concurrency: 2 })
    .on("completed", (job) => console.log("completed", job.id))
    .on("error", console.error);
}

async function run() {
  process.stdin.resume();
  TAGS.forEach(work);
  await Promise.all(TAGS.map(produce));
  console.log("ended", kind);
}

// Prints the ids of the jobs in each state.
async function list() {
  const queues = TAGS.map(queue);
  const ids = {};
  for (const state of ["delayed", "prioritized", "waiting", "active", "failed", "completed"]) {
    const jobs = await Promise.all(queues.map((it) => it.getJobs([state])));
    ids[state] = jobs.flat().map((job) => job.id);
  }
  console.log(JSON.stringify(ids));
  await Promise.all(queues.map((it) => it.close()));
}

({ run, list })[role]();
