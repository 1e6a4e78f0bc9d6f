import express from "express";
import { Redis } from "ioredis";
import { SqlQueue } from "./adapter.cjs";
import { db, redisUrl } from "./connections.js";
import { CACHE, pay, show } from "./orders.js";

const cache = new Redis(redisUrl, { db: CACHE });

// By default, BullMQ does not retry a failed job.
const defaultJobOptions = { attempts: 15, backoff: { type: "exponential", delay: 1000 } };
const queue = new SqlQueue("shipping", { connection: { url: redisUrl }, defaultJobOptions });

const app = express();

app.get("/orders/:id", async (request, response) => {
  response.send(await show(db, cache, Number(request.params.id)));
});

app.post("/orders/:id/pay", async (request, response) => {
  await pay(db, queue, Number(request.params.id));
  response.send("paid");
});

app.use((error, request, response, next) => (error.status ? response.status(error.status).send(error.message) : next(error)));
app.listen(process.env.PORT ?? 8000, "127.0.0.1");
