/** A second process that waits for keys, with a store connection whose watches and transactions the test can break. */
import { Effect } from "effect"
import { Backend, type BackendError, Tuple } from "effect-dgen"
import { backendError } from "../../../src/internal/backend/shared/errors.ts"
import { LocalNotifier } from "../../../src/internal/backend/shared/localNotifier.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { notifySubscribers } from "../../../src/internal/store/watches/keyWatcher.ts"
import { controlledProcess, failWith } from "../../support/commits.ts"
import { backgroundStep } from "../../support/races.ts"

export type Fault = "work" | "are lost" | "are lost, but count as lasting" | "fail" | "are refused"

export const makeWatcher = Effect.fnUntraced(
  function*(fault: Fault = "work", members: Partial<Backend.Backend["Service"]> = {}) {
    const memory = yield* Backend.Backend
    /** `check` runs before each transaction. `watches` has those that were committed and not passed to the store. */
    const link = {
      check: Effect.void as Effect.Effect<void, BackendError.BackendError>,
      watches: new Set<Backend.WatchRequest>()
    }
    const begin = Effect.map(memory.begin, (driver): Backend.DriverTransaction => ({
      readVersion: driver.readVersion,
      get: (key) => driver.get(key),
      getRange: (...range) => driver.getRange(...range),
      close: () => driver.close(),
      commit: (request, onPreCommit) => {
        const { mutations, readConflicts, watches, writeConflicts } = request
        if (fault === "work" || watches.length === 0) return driver.commit(request, onPreCommit)
        if (fault === "are refused") return failWith("Unavailable")
        for (const watch of watches) {
          link.watches.add(watch)
          watch.onCancel = () => link.watches.delete(watch)
          watch.survivesReconnects = fault === "are lost, but count as lasting"
          if (fault === "fail") setImmediate(() => watch.fail(backendError("Unavailable", "too many watches")))
        }
        return driver.commit({ mutations, readConflicts, writeConflicts, watches: [] }, onPreCommit)
      }
    }))
    const open = (backend: Backend.Backend["Service"]) =>
      Effect.provideService(controlledProcess, Backend.Backend, { ...backend, ...members })
    const writer = yield* open(memory)
    const process = yield* open({
      ...memory,
      notifier: new LocalNotifier(),
      begin: Effect.suspend(() => Effect.andThen(link.check, begin))
    })
    const tenant = yield* process.run(CurrentTenant)
    const key = Tuple.pack(["watched"], tenant.userPrefix)
    /** Sets or deletes a key in the process that runs it. */
    const write = (value: number | undefined, target = key) =>
      backgroundStep((tx) =>
        Effect.sync(() => {
          if (value === undefined) tx.clear(target)
          else tx.set(target, Uint8Array.of(value))
          notifySubscribers(tx, target)
        })
      )
    const change = (...args: Parameters<typeof write>) => writer.run(write(...args))
    return { ...process, change, key, link, tenant, write }
  }
)
