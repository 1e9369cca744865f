/** Sends load through two layers while injecting faults, and checks that every item is recorded exactly once. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Logger, Schedule, Semaphore } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { Ledger, ledger, ledgerActions } from "../../server/ledger.ts"

const TIMEOUT = { timeout: "10 minutes" } as const

/**
 * Sends `count` calls and casts through two layers with the given options. The faults are spread evenly over the load.
 * Each fault starts when its share of the messages has been acknowledged and the previous fault has ended.
 */
export const assertSurvivesFaults = (
  options: PostgresBackend.Options,
  count: number,
  faults: ReadonlyArray<Effect.Effect<unknown>>
) => {
  const tenant = Layer.provide(Tenant.layer(["losses"]), Layer.fresh(PostgresBackend.layer(options)))
  const startOptions = { tuid: ["Ledger"], restart: Schedule.spaced("20 millis") } as const
  return Effect.gen(function*() {
    const items = Array.from({ length: count }, (_, i) => `item ${i}`)
    const handle = yield* Ledger.start(ledger(), startOptions).pipe(Effect.provide(ledgerActions()))
    const secondLayer = yield* Layer.build(Layer.fresh(tenant))
    yield* Ledger.start(ledger(), startOptions).pipe(Effect.provide(ledgerActions()), Effect.provide(secondLayer))
    const faultInterval = Math.floor(count / (faults.length + 1))
    let acknowledged = 0
    const oneAtATime = Semaphore.makeUnsafe(1)
    const send = Effect.fnUntraced(function*(item: string, i: number) {
      yield* i % 3 === 0 ? handle.cast("Record", { item }) : handle.call("Append", { item }, TIMEOUT)
      const fault = faults[++acknowledged / faultInterval - 1]
      // The other senders continue in the meantime.
      if (fault !== undefined) yield* oneAtATime.withPermits(1)(fault)
    })
    yield* Effect.forEach(items, send, { concurrency: 6, discard: true })
    const recorded = yield* handle.call("Items", undefined, TIMEOUT)
    assert.deepStrictEqual([...recorded].sort(), [...items].sort())
  }).pipe(Effect.scoped, Effect.provide(tenant), Effect.provide(Logger.layer([])))
}
