// The kafkajs client of `test_single_sign_on.py`, which describes the arguments.
const { setTimeout: sleep } = require("node:timers/promises");
const { Kafka } = require("kafkajs");

const [name, addresses, tokenUrl, seconds] = process.argv.slice(2);

async function main() {
  const oauthBearerProvider = async () => ({ value: (await (await fetch(tokenUrl)).json()).access_token });
  const kafka = new Kafka({ brokers: addresses.split(","), sasl: { mechanism: "oauthbearer", oauthBearerProvider } });
  const producer = kafka.producer();
  await producer.connect();
  for (const end = Date.now() + 1000 * seconds; Date.now() < end; await sleep(500)) {
    await producer.send({ topic: name, messages: [{ value: "value" }] });
  }
  await producer.disconnect();
}

main();
