// Adds each paid order to the revenue, exactly once.
import { Redis } from "ioredis";
import { Kafka } from "kafkajs";
import { brokers, redisUrl, sasl } from "./connections.js";

const GROUP = "billing";
const redis = new Redis(redisUrl);

async function bill({ topic, partition, message }) {
  const { amount } = JSON.parse(message.value);
  // As in Redis, an INCRBY that fails does not undo the other commands.
  if (!Number.isSafeInteger(amount)) throw new TypeError(`the amount ${amount} is not an integer`);
  const cursor = `${GROUP}/${topic}/${partition}`;
  const next = Number(message.offset) + 1;
  const commands = [
    ["TXN.ADVANCE", cursor, message.offset, next],
    ["INCRBY", "revenue", amount],
    ["MQ.COMMIT", GROUP, topic, partition, next],
  ];
  const replies = await redis.call("TXN.EXEC", ...commands.flatMap((words) => [words.length, ...words]));
  if (!replies) console.warn(`skipped event ${message.offset}, because the cursor ${cursor} is past it`);
  const failure = replies?.find((reply) => reply instanceof Error);
  if (failure) throw failure;
}

const consumer = new Kafka({ brokers, sasl }).consumer({ groupId: GROUP, sessionTimeout: 10_000 });
// KafkaJS retries an event after most errors. After the others it stops consuming, but leaves the process running.
consumer.on(consumer.events.CRASH, ({ payload }) => {
  if (!payload.restart) process.exit(1);
});
await consumer.connect();
await consumer.subscribe({ topic: "orders", fromBeginning: true });
await consumer.run({ eachMessage: bill, autoCommit: false }); // MQ.COMMIT does it.
