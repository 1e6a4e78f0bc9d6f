// The Node.js drivers and tools. See test_clients.py.
const fs = require("fs");
const path = require("path");

const [client, address, option] = process.argv.slice(2);
const url = `postgres://postgres@${address}`;
const decoders = {
  bytes: (raw) => raw,
  null: () => null,
  text: String,
  uuid: String,
  int: Number,
  float: Number,
  json: JSON.parse,
};

function numbered(sql) {
  let number = 0;
  return sql.replaceAll("?", () => `$${++number}`);
}

async function serve(execute) {
  for (const line of fs.readFileSync(0, "utf8").trimEnd().split("\n")) {
    const [sql, ...fields] = line.split("\t");
    const values = fields.map((field) => field.split(":")).map(([kind, hex]) => decoders[kind](Buffer.from(hex, "hex")));
    try {
      await execute(numbered(sql), values);
      console.log("ok");
    } catch (error) {
      console.log("error", error.message.replace(/\s+/g, " "));
    }
  }
}

const clients = {
  async "postgres.js"() {
    const connection = require("postgres").default(url, { max: 1, prepare: option !== "pooled" });
    // The same call as that of a tagged template.
    const template = (sql) => Object.assign(sql.split(/\$\d+/), { raw: [] });
    await serve((sql, values) => connection(template(sql), ...values));
    await connection.end();
  },

  async pg() {
    const pool = new (require("pg").Pool)({ connectionString: url });
    await serve((sql, values) => pool.query(sql, values));
    await pool.end();
  },

  async prisma() {
    const adapter = new (require("@prisma/adapter-pg").PrismaPg)({ connectionString: url });
    const prisma = new (require("@prisma/client").PrismaClient)({ adapter });
    await serve((sql, values) => prisma[sql.startsWith("CALL") ? "$executeRawUnsafe" : "$queryRawUnsafe"](sql, ...values));
    await prisma.$disconnect();
  },

  async knex() {
    const knex = require("knex")({ client: "pg", connection: url });
    const migration = { up: (knex) => knex.raw(fs.readFileSync(option, "utf8")), down() {} };
    const migrationSource = { getMigrations: async () => ["triune"], getMigrationName: String, getMigration: () => migration };
    await knex.migrate.latest({ migrationSource });
    await knex.destroy();
  },

  async drizzle() {
    const migrationsFolder = path.dirname(option);
    const entries = [{ idx: 0, when: 1, tag: path.basename(option, ".sql"), breakpoints: true }];
    fs.mkdirSync(`${migrationsFolder}/meta`);
    fs.writeFileSync(`${migrationsFolder}/meta/_journal.json`, JSON.stringify({ entries }));
    const database = require("drizzle-orm/node-postgres").drizzle(url);
    await require("drizzle-orm/node-postgres/migrator").migrate(database, { migrationsFolder });
    await database.$client.end();
  },
};

clients[client]();
