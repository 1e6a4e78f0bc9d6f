// Two Socket.IO servers share their sockets through ioredis' cluster client. See test_cluster_port.py.
const assert = require("node:assert");
const { once } = require("node:events");
const { createServer } = require("node:http");

const { createAdapter } = require("@socket.io/redis-adapter");
const { Cluster } = require("ioredis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

async function start() {
  const publisher = new Cluster([{ host: "127.0.0.1", port: Number(process.argv[2]) }]);
  const subscriber = publisher.duplicate();
  await Promise.all([once(publisher, "ready"), once(subscriber, "ready")]);
  const http = createServer().listen(0, "127.0.0.1");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  await once(http, "listening");
  // The adapter does not wait for its subscriptions. This one is confirmed after them.
  await subscriber.subscribe("ready");
  const client = io(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  await once(client, "connect");
  return { server, client };
}

async function main() {
  const [first, second] = [await start(), await start()];
  // It waits for as many responses as all nodes together report subscribers.
  const sockets = await first.server.fetchSockets();
  assert.deepStrictEqual(sockets.map((it) => it.id).sort(), [first.client.id, second.client.id].sort());

  const received = once(second.client, "news");
  first.server.emit("news", "hello");
  assert.deepStrictEqual(await received, ["hello"]);
  process.exit(0);
}

main();
