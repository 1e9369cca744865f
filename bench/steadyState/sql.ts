/** The carts in prepared SQL. One process also deletes the expired keys and events, with one statement for each table. */
import { setTimeout as sleep } from "node:timers/promises"
import type { Pool } from "pg"
import * as Carts from "../carts/sql.ts"
import { FULL_CART, makeLoad, RETENTION_SECONDS, type SteadySettings } from "./load.ts"

const DELETION_INTERVAL_MILLIS = 1_000

const deleteExpired = async (pool: Pool): Promise<never> => {
  for (;;) {
    const deletions = ["keys", "events"].map((table) =>
      pool.query(`DELETE FROM ${table} WHERE at < now() - interval '${RETENTION_SECONDS} seconds'`)
    )
    await Promise.all([...deletions, sleep(DELETION_INTERVAL_MILLIS)])
  }
}

export const start = async (settings: SteadySettings) => {
  const { add, countStored, pool } = await Carts.start(settings)
  if (settings.processIndex === 0) {
    await pool.query("ALTER TABLE events ADD at timestamptz DEFAULT now(); CREATE INDEX events_by_age ON events (at)")
    await pool.query("UPDATE carts SET state = $1::jsonb", [FULL_CART])
    void deleteExpired(pool)
  }
  return { ...await makeLoad(settings, add), countStored: async () => ({ carts: (await countStored())["carts"] }) }
}
