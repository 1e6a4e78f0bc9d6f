// Usage: counters.js PORT
// Increments counters in many slots with ioredis' cluster client. See ../test_cache_neighbours.py.
const assert = require("node:assert");
const { setTimeout: sleep } = require("node:timers/promises");
const { Cluster } = require("ioredis");

const client = new Cluster([{ host: "127.0.0.1", port: Number(process.argv[2]) }]).on("error", console.error);
const last = new Array(24).fill(0);

async function increment(number) {
  const value = await client.incr(`ioredis:${process.pid}:${number}`).catch(console.error);
  if (value === undefined) return false;
  assert(value > last[number], `counter ${number} went from ${last[number]} to ${value}`);
  last[number] = value;
  return true;
}

(async () => {
  for (;;) {
    const results = await Promise.all(last.map((_, number) => increment(number)));
    if (results.every(Boolean)) console.log("ok");
    await sleep(50);
  }
})();
