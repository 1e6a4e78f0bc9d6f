// Lets BullMQ add jobs inside a PostgreSQL transaction. It is written for BullMQ 6.7.6, and uses two of its internals:
// the Lua scripts, and the queue's `backend`.
//
// BullMQ adds a job by running one script. The adapter installs these scripts in Triune as functions, and passes the call
// to `triune.script_bytes` instead of the Redis connection.
const { Queue } = require("bullmq");
const scripts = require("bullmq/dist/cjs/scripts");
const { version } = require("bullmq/dist/cjs/version");
const { sql } = require("drizzle-orm");

// Calls of an earlier version may still wait in the database, so each version has its own library.
const LIBRARY = `bullmq_${version.replaceAll(/\W/g, "_")}`;
const ADDING = [scripts.addStandardJob, scripts.addDelayedJob, scripts.addPrioritizedJob];

// BullMQ reports a failure, such as a missing parent, by a negative number. Only an error gets the transaction rejected.
const functionOf = ({ name, content }) => `
local function ${name}(KEYS, ARGV)
${content}
end
redis.register_function('${LIBRARY}_${name}', function(keys, args)
  local result = ${name}(keys, args)
  if type(result) == 'number' and result < 0 then
    return redis.error_reply('ERR BullMQ cannot add the job: error code ' .. result)
  end
  return result
end)`;

const bytesOf = (value) => Buffer.from(value instanceof Uint8Array ? value : String(value ?? ""));

class SqlQueue extends Queue {
  // Installs the functions. They are replicated, so once per deployment is enough. It is idempotent.
  async install() {
    const redis = await this.backend.connection.client;
    await redis.call("FUNCTION", "LOAD", "REPLACE", `#!lua name=${LIBRARY}\n${ADDING.map(functionOf).join("\n")}`);
  }

  // Returns this queue with an `add` and an `addBulk` that belong to `tx`, a transaction of Drizzle.
  // Once the queue has connected for the first time, they also work while Triune is down.
  within(tx) {
    // `db` has the same methods, but its pool would add the job on another connection, where it survives a rollback.
    const isPool = tx.$client?.totalCount !== undefined;
    if (isPool) throw new TypeError("within needs the `tx` of db.transaction");
    const runCommand = async (command, values) => {
      const [name] = command.split(":");
      const database = (await this.backend.connection.client).options.db;
      const args = values.map(bytesOf);
      const keys = args.splice(0, scripts[name].keys);
      const fn = `${LIBRARY}_${name}`;
      await tx.execute(sql`SELECT triune.script_bytes(${database}, 'FCALL', ${fn}, ${sql.param(keys)}, ${sql.param(args)})`);
    };

    const backend = Object.create(this.backend);
    backend.addJob = async (job, jobId, parentOptions) => {
      await backend.addJobToTransaction({ runCommand }, job, jobId, parentOptions);
      // The script runs after the commit, so an id that it would generate is not known yet.
      return jobId;
    };
    backend.addJobs = async (entries) => {
      const ids = [];
      for (const { job, jobId, parentKeyOpts } of entries) ids.push(await backend.addJob(job, jobId, parentKeyOpts));
      return ids;
    };
    return Object.create(this, { backend: { value: backend } });
  }
}

module.exports = { SqlQueue };
