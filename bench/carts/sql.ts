/** The cart without any framework: one transaction for each request, with `pg`. */
import { randomInt, randomUUID } from "node:crypto"
import { Pool } from "pg"
import { CONNECTIONS } from "../support/benchmark.ts"
import { closedLoop } from "../support/load.ts"
import { inTransaction } from "../support/sql.ts"
import { addItem, REPLICAS, type Settings } from "./cart.ts"
import { countInTables, createTables, STATEMENTS } from "./tables.ts"

export const start = async ({ callers, carts, url }: Settings) => {
  await createTables(url, carts)
  // The connections stay open during the turns of the other contenders.
  const pool = new Pool({ connectionString: url, max: CONNECTIONS / REPLICAS, idleTimeoutMillis: 0 })

  const addTo = (cart: number, id: string) =>
    inTransaction(pool, async (client) => {
      const run = (name: keyof typeof STATEMENTS, ...values: Array<unknown>) =>
        client.query({ name, text: STATEMENTS[name], values })
      const isNewRequest = (await run("recordKey", cart, id)).rowCount === 1
      if (isNewRequest) {
        const { rows } = await run("lockCart", cart)
        await run("writeCart", cart, addItem(rows[0].state, id))
        await run("replaceTimer", cart)
        await run("appendEvent", cart, id)
      }
    })

  const add = (cart = randomInt(carts)) => addTo(cart, randomUUID())
  return { add, pool, run: closedLoop(callers, add), countStored: () => countInTables(url) }
}
