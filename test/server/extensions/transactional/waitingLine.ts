/** Fixture: transactions that wait for the same server, and so share a commit. */
import { Effect, Exit, Fiber, Latch } from "effect"
import { Backend, type BackendError, Tenant, Transaction } from "effect-dgen"
import { Headers } from "../../../../src/internal/server/storage/layout/layout.ts"
import { inTable } from "../../../support/matchers.ts"
import { untilTrue } from "../../../support/until.ts"
import { inTenant, interceptedTenant } from "../../support.ts"
import { makeBank } from "./bank.ts"

export const mark = (key: number) => Transaction.set([key], Uint8Array.of(1))
const outcomes = (exits: ReadonlyArray<Exit.Exit<unknown, any>>) =>
  exits.map((exit) =>
    Exit.isSuccess(exit)
      ? exit.value
      : exit.cause.reasons.map((reason) =>
        reason._tag === "Fail" ? reason.error.reason?._tag ?? reason.error._tag : reason._tag
      ).join()
  )

export type Body = Effect.Effect<unknown, unknown, Transaction.Transaction>

/**
 * Builds a tenant layer on a store that counts as remote. `line` makes transactions wait, in order, behind one that adds
 * 1 to the account "hot". `commits` counts the later commits that change a server.
 */
export const makeProcess = Effect.gen(function*() {
  const bank = makeBank()
  const backend = yield* Backend.Backend
  const process = {
    ...bank,
    commits: 0,
    gets: 0,
    isWaiting: false,
    before: Effect.void as Effect.Effect<void, BackendError.BackendError>
  }
  const gate = Latch.makeUnsafe(true)
  const isHeader = inTable(Headers)
  const tenant = yield* Effect.provideService(
    interceptedTenant({
      gets: () => void process.gets++,
      before: ({ mutations }) => {
        if (!mutations.some((it) => "key" in it && isHeader(it.key))) return Effect.void
        process.isWaiting = !gate.isOpen()
        return process.isWaiting ? gate.await : (process.commits++, process.before)
      }
    }),
    Backend.Backend,
    { ...backend, isRemote: true }
  )
  const run = <A, E>(body: Effect.Effect<A, E, Transaction.Transaction>) => inTenant(tenant)(Tenant.transact(body))
  /** Each body is told whether it runs for the first time, which is before its reservation is granted. */
  const line = Effect.fnUntraced(function*(bodies: ReadonlyArray<(isFirst: boolean) => Body>) {
    gate.closeUnsafe()
    const first = yield* Effect.forkChild(run(bank.add("hot", 1)))
    yield* untilTrue(() => process.isWaiting)
    const fibers = yield* Effect.forEach(bodies, (body) => {
      let hasRun = false
      const once = Effect.suspend(() => Effect.ensuring(body(!gate.isOpen()), Effect.sync(() => hasRun = true)))
      return Effect.tap(Effect.forkChild(run(once)), untilTrue(() => hasRun))
    })
    process.commits = process.gets = 0
    yield* Effect.andThen(gate.open, Fiber.join(first))
    return fibers
  })
  const results = (bodies: ReadonlyArray<(isFirst: boolean) => Body>) =>
    Effect.map(Effect.flatMap(line(bodies), Fiber.awaitAll), outcomes)
  const pay = (key: number) => Effect.andThen(mark(key), bank.add("hot", 1))
  return Object.assign(process, { line, results, run, tenant, gate, pay })
})
