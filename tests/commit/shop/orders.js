// Places the orders that its input names, with ioredis' default settings. See test_shop.py.
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");

async function place(client, order) {
  for (;;) {
    try {
      const replies = await client
        .multi()
        .call("TXN.ONCE", order, 3600)
        .call("KV.PUT", `order/${order}`, "paid")
        .incr(`parcels:${order}`)
        .call("MQ.PRODUCE", "orders", order, order)
        .exec();
      return replies ? replies.at(-1)[1].join(" ") : "null";
    } catch (error) {
      console.error(`sent again: ${error}`);
      await sleep(100);
    }
  }
}

async function work(orders) {
  const client = new Redis(Number(process.argv[2]), "127.0.0.1");
  client.on("error", (error) => console.error(`connection: ${error}`));
  for await (const order of orders) console.log(order, await place(client, order));
}

const orders = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
for (let worker = 0; worker < 8; worker++) work(orders);
