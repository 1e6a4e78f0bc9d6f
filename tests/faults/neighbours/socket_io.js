// Usage: socket_io.js PORT
// Two Socket.IO servers share a room through the Redis adapter on a cluster client. See ../test_cache_neighbours.py.
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { createAdapter } = require("@socket.io/redis-adapter");
const { Cluster } = require("ioredis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

const address = { host: "127.0.0.1", port: Number(process.argv[2]) };
// The adapter counts its subscribers at each node. Without the interval, ioredis forgets a node that has restarted.
const connect = () => new Cluster([address], { slotsRefreshInterval: 1_000 }).on("error", console.error);
const serve = () => new Server(0, { adapter: createAdapter(connect(), connect()) });

// Pub/Sub keeps no messages, so a round can fail while a subscriber reconnects.
async function round(server, browser, number) {
  const received = once(browser, "news", { signal: AbortSignal.timeout(2_000) });
  server.emit("news", number);
  await received;
  const sockets = await server.fetchSockets();
  if (sockets.length === 1) console.log("ok");
}

process.on("unhandledRejection", console.error);
(async () => {
  const first = serve();
  const browser = io(`http://127.0.0.1:${serve().httpServer.address().port}`);
  for (let number = 0; ; number++) {
    await round(first, browser, number).catch(console.error);
    await sleep(100);
  }
})();
