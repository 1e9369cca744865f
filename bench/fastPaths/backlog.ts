/** A worker empties backlogs of empty jobs. The time for adding them does not count. */
import { Effect, Latch, Layer, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { randomUUID } from "node:crypto"
import { startApplication } from "../support/library.ts"
import type { Participant } from "../support/load.ts"

const BACKLOG = 1_000

const Mails = Jobs.make("mail", { data: Schema.String })

const addBacklog = () => {
  const ids = Array.from({ length: BACKLOG }, () => randomUUID())
  return Tenant.transact(Effect.forEach(ids, (id) => Mails.add(id, "hello"), { concurrency: "unbounded" }))
}

const runBacklog = () => {
  const drained = Latch.makeUnsafe()
  let handled = 0
  const handle = () => ++handled === BACKLOG ? Effect.asVoid(drained.open) : Effect.void
  return Effect.provide(drained.await, Mails.layerWorker(handle, { concurrency: 4 }))
}

export const start = async ({ url }: { readonly url: string }): Promise<Participant> => {
  const runtime = await startApplication(url, Layer.empty)
  return {
    run: async (seconds) => {
      const tally = { completed: 0, failures: 0, latencies: [], seconds: 0 }
      while (tally.seconds < seconds) {
        await runtime.runPromise(addBacklog())
        const startedAt = performance.now()
        await runtime.runPromise(runBacklog())
        tally.seconds += (performance.now() - startedAt) / 1_000
        tally.completed += BACKLOG
      }
      return tally
    },
    countStored: async () => ({ jobs: (await runtime.runPromise(Tenant.transact(Mails.counts))).finished })
  }
}
