/** The library deletes the keys and the events itself, by the two options for their retention. */
import { defineCarts } from "../carts/effectDgen.ts"
import { FULL_CART, makeLoad, RETENTION_SECONDS, type SteadySettings } from "./load.ts"

const retention = 1_000 * RETENTION_SECONDS

const Carts = defineCarts({
  initial: FULL_CART,
  retentions: { idempotencyRetention: retention, eventRetention: retention }
})

export const start = async (settings: SteadySettings) => {
  const { add, countStored } = await Carts.start(settings)
  return { ...await makeLoad(settings, add), countStored }
}
