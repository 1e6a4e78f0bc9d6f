import { drizzle } from "drizzle-orm/node-postgres";

// pg finds the server in PGHOST, PGPORT, PGUSER and PGPASSWORD.
export const db = drizzle(process.env.DATABASE_URL ?? "postgres:///shop");
// Without a listener, the loss of an idle connection crashes the process.
db.$client.on("error", console.error);

export const redisUrl = process.env.REDIS_URL ?? "redis://127.0.0.1:6379";
export const brokers = (process.env.KAFKA_BOOTSTRAP_SERVERS ?? "127.0.0.1:9092").split(",");

const { KAFKA_USER: username, KAFKA_PASSWORD: password } = process.env;
export const sasl = username ? { mechanism: "scram-sha-256", username, password } : undefined;
