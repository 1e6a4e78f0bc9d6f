// Adds each paid order to the revenue, exactly once.
import { Redis } from "ioredis";
import { Kafka } from "kafkajs";
import { brokers, redisUrl, sasl } from "./connections.js";

const GROUP = "billing";
const redis = new Redis(redisUrl);
const kafka = new Kafka({ brokers, sasl });
const admin = kafka.admin();
const consumer = kafka.consumer({ groupId: GROUP, sessionTimeout: 10_000 });
// Each partition's committed offset, as this process has last read or set it.
const expected = new Map();

async function bill({ topic, partition, message }) {
  const { amount } = JSON.parse(message.value);
  const next = Number(message.offset) + 1;
  const commands = [
    ["INCRBY", "revenue", amount],
    ["MQ.COMMIT", GROUP, topic, partition, next, "IF", expected.get(partition) ?? message.offset],
  ];
  if (await redis.call("TXN.EXEC", ...commands.flatMap((words) => [words.length, ...words]))) {
    expected.set(partition, next);
    return;
  }
  const committed = await redis.call("MQ.OFFSET", GROUP, topic, partition);
  // This also drops the events that were fetched already.
  consumer.seek({ topic, partition, offset: committed >= 0 ? String(committed) : await beginning(topic, partition) });
  expected.set(partition, committed);
}

async function beginning(topic, partition) {
  return (await admin.fetchTopicOffsets(topic)).find((offsets) => offsets.partition === partition).low;
}

// KafkaJS retries an event after most errors. After the others it stops consuming, but leaves the process running.
consumer.on(consumer.events.CRASH, ({ payload }) => {
  if (!payload.restart) process.exit(1);
});
await admin.connect();
await consumer.connect();
await consumer.subscribe({ topic: "orders", fromBeginning: true });
await consumer.run({ eachMessage: bill, autoCommit: false }); // MQ.COMMIT does it.
