import { Worker } from "bullmq";
import { eq } from "drizzle-orm";
import { db, redisUrl } from "./connections.js";
import { orders } from "./schema.js";

async function ship(job) {
  await db.update(orders).set({ shipped: true }).where(eq(orders.id, job.data.id));
}

new Worker("shipping", ship, { connection: { url: redisUrl } });
