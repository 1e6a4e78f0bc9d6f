// ioredis with default settings. See test_clients.py.
const assert = require("node:assert");
const { on } = require("node:events");
const { isDeepStrictEqual } = require("node:util");
const Redis = require("ioredis");

const host = "127.0.0.1";
const [port, clusterPort] = process.argv.slice(2).map(Number);

async function keepsValues(client, value) {
  const seen = await Promise.all([
    client.set("js:key", value),
    client.get("js:key"),
    client.expire("js:key", 100),
    client.rpush("js:list", value),
    client.lpop("js:list"),
  ]);
  return isDeepStrictEqual(seen, ["OK", value, 1, 1, value]);
}

async function main() {
  const cluster = new Redis.Cluster([{ host, port: clusterPort }]);
  assert(await keepsValues(cluster, "cluster"));
  cluster.disconnect();

  const [client, other, subscriber] = [0, 8, 0].map((db) => new Redis({ host, port, db }));
  const messages = on(subscriber, "message");
  await subscriber.subscribe("js");
  let value;
  // After a reconnect, the reply to PING follows that to the library's own SUBSCRIBE.
  subscriber.on("ready", () => subscriber.ping().then(() => client.publish("js", value)));
  for (let round = 0; ; round++) {
    value = String(round);
    assert(await keepsValues(other, value));
    assert((await client.publish("js", value)) <= 1);
    while ((await messages.next()).value[1] !== value);
    assert(await keepsValues(client, value));
    console.log("ok");
  }
}

main();
