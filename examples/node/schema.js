import { boolean, integer, pgTable } from "drizzle-orm/pg-core";

export const orders = pgTable("orders", {
  id: integer().primaryKey(),
  amount: integer().notNull(),
  paid: boolean().notNull().default(false),
  shipped: boolean().notNull().default(false),
});
