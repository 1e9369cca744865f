/**
 * Workload that checks for unnecessary conflicts (rule R8). Senders only enqueue while one consumer dequeues. Nothing
 * fails, but reads and commits are slow, so that transactions overlap.
 */
import { Effect, Random } from "effect"
import { Backend, type BackendError, Tenant } from "effect-dgen"
import { Journal, type Observations, serve } from "./journal.ts"

/** Number of conflicts, by process name. */
export type Conflicts = Map<string, number>

/** Runs a program on a backend that counts its conflicts. */
export const countConflicts = <A, E, R>(conflicts: Conflicts, name: string, program: Effect.Effect<A, E, R>) =>
  Effect.updateService(program, Backend.Backend, (backend) => ({
    ...backend,
    begin: Effect.map(backend.begin, (driver) => ({
      readVersion: driver.readVersion,
      get: (key: Uint8Array) => driver.get(key),
      getRange: (...args: Parameters<Backend.DriverTransaction["getRange"]>) => driver.getRange(...args),
      close: () => driver.close(),
      commit: (...args: Parameters<Backend.DriverTransaction["commit"]>) =>
        Effect.tapError(driver.commit(...args), (error: BackendError.BackendError) =>
          Effect.sync(() => {
            if (error.reason._tag === "Conflict") conflicts.set(name, (conflicts.get(name) ?? 0) + 1)
          }))
    }))
  }))

/** Runs a server that consumes the queue and sends no priority casts. */
export const consume = (observed: Observations) => serve(observed, { consumeK: 7 }, { priorityCasts: 0 })

/** Sends `count` casts sequentially. */
export const push = (name: string, count: number) =>
  Effect.gen(function*() {
    const journal = yield* Journal.client()
    for (let i = 0; i < count; i++) {
      yield* Effect.sleep((yield* Random.next) * 500)
      yield* journal.cast("Record", `${name}-${i}`)
    }
  }).pipe(Effect.provide(Tenant.layer(["journal"])))

/** Returns the violated invariants. */
export const check = (conflicts: Conflicts): ReadonlyArray<string> =>
  [...conflicts].map(([name, count]) => `${name} had ${count} conflicts, but none were expected`)
