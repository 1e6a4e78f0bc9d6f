// Adds each paid order to the revenue, exactly once.
import { Redis } from "ioredis";
import { Kafka } from "kafkajs";
import { brokers, redisUrl } from "./connections.js";

const GROUP = "billing";
const redis = new Redis(redisUrl);

// If this throws, KafkaJS delivers the same event again.
async function bill({ topic, partition, message }) {
  const next = Number(message.offset) + 1;
  const commands = [
    ["TXN.ADVANCE", `${GROUP}/${topic}/${partition}`, message.offset, next],
    ["INCRBY", "revenue", JSON.parse(message.value).amount],
    ["MQ.COMMIT", GROUP, topic, partition, next],
  ];
  await redis.call("TXN.EXEC", ...commands.flatMap((words) => [words.length, ...words]));
}

const consumer = new Kafka({ brokers }).consumer({ groupId: GROUP, sessionTimeout: 10_000 });
await consumer.connect();
await consumer.subscribe({ topic: "orders", fromBeginning: true });
await consumer.run({ eachMessage: bill, autoCommit: false }); // MQ.COMMIT does it.
