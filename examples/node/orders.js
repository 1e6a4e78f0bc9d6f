import { and, eq, sql } from "drizzle-orm";
import { orders } from "./schema.js";

const CARD_LIMIT = 1000;
export const CACHE = 8; // Jobs and the revenue are in database 0.

const httpError = (status, message) => Object.assign(new Error(message), { status });

export async function show(db, cache, id) {
  const [cached, token] = (await cache.call("FILL.GET", `order:${id}`, 2000, 1000)) ?? [];
  if (cached) return cached;

  const [order] = await db.select().from(orders).where(eq(orders.id, id));
  if (!order) {
    if (token) await cache.call("FILL.CANCEL", `order:${id}`, token); // The next reader need not wait.
    throw httpError(404, "no such order");
  }
  const state = order.paid ? "paid" : "new";
  // An invalidation revokes the token, so a slow reader cannot store a stale value.
  if (token) await cache.call("FILL.SET", `order:${id}`, token, state, "EX", 600);
  return state;
}

export async function pay(db, queue, id) {
  await db.transaction(async (tx) => {
    const unpaid = and(eq(orders.id, id), eq(orders.paid, false));
    const [order] = await tx.update(orders).set({ paid: true }).where(unpaid).returning();
    if (!order) throw httpError(404, "no such unpaid order");
    await tx.execute(sql`SELECT triune.invalidate(${CACHE}, ${`order:${id}`})`);
    await queue.within(tx).add("ship", { id });
    await tx.execute(sql`SELECT triune.publish('orders', ${id}, ${JSON.stringify({ amount: order.amount })})`);

    if (order.amount > CARD_LIMIT) throw httpError(402, "declined"); // This rolls back all four.
  });
}
