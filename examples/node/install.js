// Installs BullMQ's scripts in Triune. Like a migration, it runs once per deployment, and with more permissions than the application.
import { SqlQueue } from "./adapter.cjs";
import { redisUrl } from "./connections.js";

const queue = new SqlQueue("shipping", { connection: { url: redisUrl } });
await queue.install();
await queue.close();
