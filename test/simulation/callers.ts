/**
 * Callers that give up, and callers that die (rule R9): a call ends in time, and what waits for nobody does not stay.
 */
import { Effect, Random, Schema } from "effect"
import { DgenServer, Tenant, Tuple } from "effect-dgen"
import * as Ranges from "../../src/internal/encoding/tuple/ranges.ts"
import { ServerKeys } from "../../src/internal/server/storage/layout.ts"
import { libraryPrefix, processesPrefix } from "../../src/internal/tenant/layout.ts"
import { CurrentAttempt } from "../../src/internal/transaction/service.ts"
import { CurrentTenant } from "../../src/internal/tenant/service.ts"
import type { World } from "../../src/testing/Simulation.ts"
import { awaitDrained } from "./journal.ts"
import { retryOnBackendError } from "./retry.ts"

export class Responder extends DgenServer.Service<Responder>()("Desk", {
  state: Schema.Int,
  messages: {
    Ask: DgenServer.call({ success: Schema.Int }),
    /** Its answer comes never. */
    Wait: DgenServer.call(),
    Hold: DgenServer.call({ payload: Schema.Number, locks: true }),
    Ping: DgenServer.cast()
  }
}) {}

const behaviour = Responder.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Ask: (_, state) => DgenServer.reply(state + 1, state + 1),
    Wait: (_, state) => DgenServer.noReply(state + 1),
    Hold: (_, state) => DgenServer.lock(state),
    Ping: (_, state) => DgenServer.noReply(state)
  }
})

const tenant = Tenant.layer(["desk"])

export const makeObservations = () => ({ problems: [] as Array<string>, calls: 0 })

export type Observations = ReturnType<typeof makeObservations>

/** One life of a server. */
export const serve = (consumeK: number) =>
  Effect.gen(function*() {
    yield* Responder.start(behaviour, { tuid: ["Desk"], consumeK, lockTimeout: "5 seconds" })
    return yield* Effect.never
  }).pipe(
    Effect.scoped,
    Effect.retry(retryOnBackendError),
    Effect.provide(Responder.layerLocked({
      Hold: (millis, state) => Effect.as(Effect.sleep(millis), DgenServer.reply(undefined, state + 1))
    })),
    Effect.provide(tenant)
  )

/** A commit that is under way, and the one that takes the call's keys away, are waited for; outages end before. */
const MAX_OVERRUN_MILLIS = 12_000

const nowMillis = Effect.clockWith((clock) => Effect.sync(() => clock.currentTimeMillisUnsafe()))

/** One life of a caller: calls with short patience, several at a time. */
export const call = (observed: Observations, name: string, count: number) =>
  Effect.gen(function*() {
    const responder = yield* Responder.client()
    const callOnce = Effect.fnUntraced(function*(i: number) {
      yield* Effect.sleep((yield* Random.next) * 5_000)
      const timeout = Math.ceil((yield* Random.next) * (i % 2 === 0 ? 200 : 4_000))
      const begin = yield* nowMillis
      observed.calls++
      yield* Effect.exit(
        i % 3 === 0
          ? responder.call("Wait", undefined, { timeout })
          : i % 3 === 1
          ? responder.call("Ask", undefined, { timeout })
          : responder.call("Hold", (yield* Random.next) * 3_000, { timeout })
      )
      observed.calls--
      const took = (yield* nowMillis) - begin
      if (took > timeout + MAX_OVERRUN_MILLIS) observed.problems.push(`a call of ${name} took ${took} ms, with ${timeout} allowed`)
    })
    yield* Effect.forEach(Array.from({ length: count }, (_, i) => i), callOnce, { concurrency: 4, discard: true })
  }).pipe(Effect.provide(tenant))

/** A slot's key is a tuple with four bytes behind it. */
const COMMIT_MARKER_SUFFIX_BYTES = 4

/** The process that has a key. */
const decodeProcessId = (key: Uint8Array, offset: number): Uint8Array => {
  try {
    return Tuple.unpack(key, offset)[1] as Uint8Array
  } catch {
    return Tuple.unpack(key.subarray(0, -COMMIT_MARKER_SUFFIX_BYTES), offset)[1] as Uint8Array
  }
}

/** Keys of calls that wait, and the processes that have something in the store. */
const countOwnedKeys = Effect.gen(function*() {
  const { prefix } = yield* CurrentTenant
  const { waiting } = new ServerKeys(prefix, ["Desk"], { name: "Desk", hosted: false })
  const processes = processesPrefix(prefix)
  return yield* Tenant.transact(
    Effect.gen(function*() {
      const tx = yield* CurrentAttempt
      const waits = yield* tx.getRange(waiting, Ranges.endOf(waiting))
      const rows = yield* tx.getRange(processes, Ranges.endOf(processes))
      const owners = rows.map(({ key }) => decodeProcessId(key, libraryPrefix(prefix).length))
      return { waits: waits.length, processes: new Set(owners.map((owner) => Buffer.from(owner).toString("hex"))).size }
    })
  )
})

/** Longer than the longest call, and than clocks can differ. */
const EXPIRY_DELAY = "26 hours"

/** Between two messages: longer than a sign of life counts as new, and than two sweeps are apart. */
const PING_INTERVAL = "11 minutes"

/**
 * What is left: at once, once all is handled, and after a day. Whoever was there before is gone by then; a server and a
 * sender live on.
 */
export const settle = (world: World, ended: ReadonlyArray<{ readonly kill: Effect.Effect<void> }>) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    const responder = yield* Responder.client()
    const isDone = yield* awaitDrained(responder)
    const soon = yield* countOwnedKeys
    for (const process of ended) yield* process.kill
    yield* Effect.sleep(EXPIRY_DELAY)
    yield* world.spawn("last server", serve(10))
    for (let i = 0; i < 4; i++) {
      yield* Effect.retry(responder.cast("Ping"), { times: 10 })
      yield* Effect.sleep(PING_INTERVAL)
    }
    return { isDone, soon, late: yield* countOwnedKeys }
  }).pipe(Effect.provide(tenant))

/** Who lives on: the last server, and the sender. */
const LIVE_PROCESSES = 2

/** What does not hold, in words. With `all`, nobody died, and no commit's fate was unknown. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>,
  options: { readonly all: boolean }
): ReadonlyArray<string> => {
  const problems = [...observed.problems]
  if (!final.isDone) problems.push("what was sent is not handled after an hour")
  if (options.all && observed.calls > 0) problems.push(`${observed.calls} calls did not end`)
  if (options.all && final.soon.waits > 0) problems.push(`${final.soon.waits} calls that had given up left their keys`)
  if (final.late.waits > 0) problems.push(`${final.late.waits} keys of calls have no owner, and stay`)
  if (final.late.processes > LIVE_PROCESSES) {
    problems.push(`${final.late.processes} processes have keys in the store, and ${LIVE_PROCESSES} live`)
  }
  return problems
}
