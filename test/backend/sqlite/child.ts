/**
 * A second process on a SQLite file. Usage: `node child.ts <filename> <transfers> <increments>`.
 *
 * It transfers 1 between `left` and `right` in alternating directions, then increments `sum`. Each operation is one
 * transaction, which is retried after a conflict.
 */
import { Context, Effect, Layer } from "effect"
import * as Backend from "../../../src/Backend.ts"
import * as SqliteBackend from "../../../src/SqliteBackend.ts"
import { commit, get, point, put, withDriver } from "../../support/driver.ts"

type Service = Backend.Backend["Service"]

export const withRetry = <A, E extends { readonly isRetryable: boolean }>(effect: Effect.Effect<A, E>) =>
  Effect.retry(effect, { while: (error) => error.isRetryable })

export const increment = (backend: Service, key: string) =>
  withRetry(withDriver(backend, (driver) =>
    Effect.gen(function*() {
      const value = Number((yield* get(driver, key)) ?? "0")
      yield* Effect.yieldNow
      yield* commit(driver, [put(key, String(value + 1))], { reads: [point(key)] })
    })))

export const transfer = (backend: Service, amount: number) =>
  withRetry(withDriver(backend, (driver) =>
    Effect.gen(function*() {
      const left = Number(yield* get(driver, "left"))
      const right = Number(yield* get(driver, "right"))
      yield* commit(driver, [put("left", String(left - amount)), put("right", String(right + amount))], {
        reads: [point("left"), point("right")]
      })
    })))

const [filename, transfers, increments] = process.argv.slice(2)
if (process.argv[1]?.endsWith("backend/sqlite/child.ts")) {
  await Effect.runPromise(Effect.scoped(Effect.gen(function*() {
    const backend = Context.get(
      yield* Layer.build(SqliteBackend.layer({ filename: filename! })),
      Backend.Backend
    )
    console.log("ready")
    for (let i = 0; i < Number(transfers); i++) yield* transfer(backend, i % 2 === 0 ? 1 : -1)
    for (let i = 0; i < Number(increments); i++) yield* increment(backend, "sum")
  })))
}
