/** The load of the carts in their steady state. It is the same for every contender, and does not know their tables. */
import { randomUUID } from "node:crypto"
import { setTimeout as sleep } from "node:timers/promises"
import { Client } from "pg"
import { type CartState, REPLICAS, type Settings } from "../carts/cart.ts"
import { closedLoop, inParallel } from "../support/load.ts"

export const RETENTION_SECONDS = 5

/** A cart that is not full would add rows that never expire. */
export const FULL_CART: CartState = {
  added: 0,
  items: Array.from({ length: 10 }, () => ({ id: randomUUID(), cents: 100 }))
}

export type SteadySettings = Settings & { readonly processIndex: number }

const SAMPLE_MILLIS = 200

/** PostgreSQL's statistics lag by about a second. Unlike a count, they cost the same for any number of rows. */
const ESTIMATE_ROWS = "SELECT sum(n_tup_ins - n_tup_del)::int AS rows FROM pg_stat_user_tables"

/** Returns the methods of a measured process. `add` makes one request, by default to a random cart. */
export const makeLoad = async (settings: SteadySettings, add: (cart?: number) => Promise<unknown>) => {
  const { callers, carts, processIndex, url } = settings
  const database = new Client(url)
  await database.connect()
  const estimateRows = async (): Promise<number> => (await database.query(ESTIMATE_ROWS)).rows[0].rows
  let mostRows = 0

  /** Samples the rows during `load`. */
  const sampling = async <A>(onSample: (rows: number) => void, load: Promise<A>): Promise<A> => {
    const timer = setInterval(() => void estimateRows().then(onSample), SAMPLE_MILLIS)
    return load.finally(() => clearInterval(timer))
  }

  return {
    /** Makes one request to each cart of this process's share, which creates the rows that never expire. */
    createCarts: async () => {
      let completed = 0
      const share = [...Array(carts).keys()].filter((cart) => cart % REPLICAS === processIndex).values()
      await inParallel(callers, async () => {
        for (const cart of share) await add(cart).then(() => completed++)
      })
      return { completed, failures: 0 }
    },
    /** Runs the callers freely, and records the most rows. */
    fill: (seconds: number) => {
      mostRows = 0
      return sampling((rows) => mostRows = Math.max(mostRows, rows), closedLoop(callers, add)(seconds))
    },
    /** Runs the callers, who wait while there are more rows than during `fill`. */
    run: async (seconds: number) => {
      const endMillis = performance.now() + 1_000 * seconds
      let hasRoom = true
      const addIfRoom = async () => {
        // The last requests of a round do not wait, so that the round ends even if nothing is deleted.
        const mustWait = () => !hasRoom && performance.now() < endMillis
        while (mustWait()) await sleep(SAMPLE_MILLIS / 10)
        await add()
      }
      const tally = await sampling((rows) => hasRoom = rows <= mostRows, closedLoop(callers, addIfRoom)(seconds))
      // The latencies include the waits.
      return { ...tally, latencies: [] }
    }
  }
}
