/** A helper for the tests of concurrent fibers in one transaction. */
import { Effect } from "effect"
import { Backend, Tenant, type Transaction } from "effect-dgen"
import { inOtherProcess } from "./support.ts"

/** Runs a transaction whose fibers interleave at each read, as they do on a remote store. */
export const transactWithSlowReads = Effect.fnUntraced(
  function*<A, E>(body: Effect.Effect<A, E, Transaction.Transaction>) {
    const backend = yield* Backend.Backend
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      readVersion: Effect.andThen(Effect.yieldNow, () => driver.readVersion),
      get: (key) => Effect.andThen(Effect.yieldNow, () => driver.get(key)),
      getRange: (...args) => Effect.andThen(Effect.yieldNow, () => driver.getRange(...args)),
      commit: (...args) => driver.commit(...args),
      close: () => driver.close()
    }))
    const slow = backend.isRemote ? backend : { ...backend, begin }
    return yield* Effect.provideService(inOtherProcess(Tenant.transact(body)), Backend.Backend, slow)
  }
)
