/**
 * The least that PostgreSQL must do for a call between two processes, written by hand. The caller inserts requests and
 * notifies. The host deletes them, updates the counters, inserts the replies and notifies. A call is two durable
 * commits, and calls that wait share a statement. There are no retries, no placement, no schemas and no reply values.
 */
import { setImmediate } from "node:timers/promises"
import { Client } from "pg"
import { type Participant, type Role, sendWith } from "../support/load.ts"

const CREATE = `
  CREATE TABLE requests (id int PRIMARY KEY, server int);
  CREATE TABLE replies (id int PRIMARY KEY);
  CREATE TABLE counters (server int PRIMARY KEY, count int)`

const SEND = `
  WITH sent AS (INSERT INTO requests SELECT * FROM unnest($1::int[], $2::int[])) SELECT pg_notify('requests', '')`

const HANDLE = `
  WITH taken AS (DELETE FROM requests RETURNING id, server),
    counted AS (INSERT INTO counters SELECT server, count(*) FROM taken GROUP BY server
      ON CONFLICT (server) DO UPDATE SET count = counters.count + excluded.count),
    replied AS (INSERT INTO replies SELECT id FROM taken RETURNING id)
  SELECT pg_notify('replies', '') FROM replied LIMIT 1`

const RECEIVE = "SELECT id FROM replies WHERE id > $1 ORDER BY id"

const connect = async (url: string): Promise<Client> => {
  const client = new Client(url)
  await client.connect()
  return client
}

/** Returns a function that runs `step`. If `step` is running, it runs once more afterwards. */
const coalesce = (step: () => Promise<unknown>) => {
  let [isRunning, isRequested] = [false, false]
  return async () => {
    isRequested = true
    if (isRunning) return
    isRunning = true
    while (isRequested) {
      isRequested = false
      await step()
    }
    isRunning = false
  }
}

const listen = async (url: string, channel: string, step: () => Promise<unknown>) => {
  const client = await connect(url)
  await client.on("notification", coalesce(step)).query(`LISTEN ${channel}`)
}

const startCaller = async (url: string) => {
  const [writer, reader] = [await connect(url), await connect(url)]
  const waiting = new Map<number, (reply: number) => void>()
  let unsent: Array<{ readonly id: number; readonly server: number }> = []
  let [lastSent, lastReceived] = [0, 0]
  await listen(url, "replies", async () => {
    for (const { id } of (await reader.query({ name: "receive", text: RECEIVE, values: [lastReceived] })).rows) {
      lastReceived = id
      waiting.get(id)!(0)
      waiting.delete(id)
    }
  })
  const flush = coalesce(async () => {
    await setImmediate()
    const values = [unsent.map(({ id }) => id), unsent.map(({ server }) => server)]
    unsent = []
    if (values[0]!.length > 0) await writer.query({ name: "send", text: SEND, values })
  })
  return (server: number) =>
    new Promise<number>((resolve) => {
      waiting.set(++lastSent, resolve)
      unsent.push({ id: lastSent, server })
      void flush()
    })
}

export const start = async ({ hosts, store }: Role): Promise<Participant> => {
  const db = await connect(store)
  if (hosts) {
    await db.query(CREATE)
    await listen(store, "requests", () => db.query({ name: "handle", text: HANDLE }))
  }
  const call = hosts ? undefined : await startCaller(store)
  return {
    // One statement per table, because the host's statement locks the tables in another order.
    prepare: async () => {
      if (!hosts) { for (const table of ["requests", "replies", "counters"]) await db.query(`TRUNCATE ${table}`) }
    },
    send: (load) => sendWith(load, call!),
    read: async ({ servers }) => {
      const counts = Array.from({ length: servers }, () => 0)
      for (const { count, server } of (await db.query("SELECT * FROM counters")).rows) counts[server] = count
      return counts
    }
  }
}
