// kafkajs as a producer or a group consumer. test_clients.py describes the interface.

const { once } = require("node:events");
const { Kafka } = require("kafkajs");

const [role, brokers, topic] = process.argv.slice(2);
const logCreator = () => (entry) => console.error(JSON.stringify(entry.log));
const kafka = new Kafka({ brokers: brokers.split(","), logCreator });

async function produce() {
  const producer = kafka.producer();
  await producer.connect();
  let partial = "";
  for await (const chunk of process.stdin) {
    const lines = (partial + chunk).split("\n");
    partial = lines.pop();
    await producer.send({ topic, messages: lines.map((value) => ({ value })) });
  }
  await producer.disconnect();
}

async function consume() {
  const consumer = kafka.consumer({ groupId: topic });
  consumer.on(consumer.events.GROUP_JOIN, ({ payload }) => console.error("assigned:", payload.memberAssignment));
  consumer.on(consumer.events.CRASH, () => process.exit(1));
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({ eachMessage: async ({ message }) => console.log(message.value.toString()) });
  await once(process.stdin.resume(), "end");
  await consumer.disconnect();
}

(role === "produce" ? produce() : consume()).then(() => process.exit(0));
