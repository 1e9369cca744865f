/**
 * Workload for callers that time out or crash. Every call must end in time, and the keys of abandoned calls
 * must be deleted.
 */
import { Effect, Random, Schema } from "effect"
import { DgenServer, Tenant, Tuple } from "effect-dgen"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { libraryPrefix, processesPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { awaitDrained } from "./journal.ts"
import { retryOnBackendError } from "./retry.ts"

export class Responder extends DgenServer.Service<Responder>()("Responder", {
  state: Schema.Int,
  messages: {
    Ask: DgenServer.call({ success: Schema.Int }),
    /** Never gets a reply. */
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

const tenant = Tenant.layer(["responder"])

export const makeObservations = () => ({ problems: [] as Array<string>, calls: 0 })

export type Observations = ReturnType<typeof makeObservations>

/** Runs the server until its process ends. */
export const serve = (consumeK: number) =>
  Effect.gen(function*() {
    yield* Responder.start(behaviour, { tuid: ["Responder"], consumeK, lockTimeout: "5 seconds" })
    return yield* Effect.never
  }).pipe(
    Effect.scoped,
    Effect.retry(retryOnBackendError),
    Effect.provide(Responder.layerLocked({
      Hold: (millis, state) => Effect.as(Effect.sleep(millis), DgenServer.reply(undefined, state + 1))
    })),
    Effect.provide(tenant)
  )

/**
 * Maximum time, in milliseconds, by which a call may exceed its timeout. A call waits for its in-flight commit and for
 * the commit that deletes its keys. Simulated outages are shorter than this.
 */
const MAX_OVERRUN_MILLIS = 12_000

const nowMillis = Effect.clockWith((clock) => Effect.sync(() => clock.currentTimeMillisUnsafe()))

/** Runs a caller that makes concurrent calls with short timeouts. */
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
      if (took > timeout + MAX_OVERRUN_MILLIS) {
        observed.problems.push(`a call from ${name} took ${took} ms with a timeout of ${timeout} ms`)
      }
    })
    yield* Effect.forEach(Array.from({ length: count }, (_, i) => i), callOnce, { concurrency: 4, discard: true })
  }).pipe(Effect.provide(tenant))

/** Number of bytes that follow the tuple in the key of a commit marker. */
const COMMIT_MARKER_SUFFIX_BYTES = 4

/** Returns the id of the process that owns a key. */
const decodeProcessId = (key: Uint8Array, offset: number): Uint8Array => {
  try {
    // The key of a registry entry has one more element before the id.
    return Tuple.unpack(key, offset).find((element) => element instanceof Uint8Array)!
  } catch {
    return Tuple.unpack(key.subarray(0, -COMMIT_MARKER_SUFFIX_BYTES), offset)[1] as Uint8Array
  }
}

/** Counts the waiting markers, and the processes that have keys in the store. */
const countOwnedKeys = Effect.gen(function*() {
  const { prefix } = yield* CurrentTenant
  const { waiting } = new ServerKeys(prefix, ["Responder"], { name: "Responder", hosted: false })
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

/** Longer than the maximum call timeout plus the maximum clock skew. */
const EXPIRY_DELAY = "26 hours"

/** Interval between pings. It is longer than a heartbeat stays fresh, and longer than the sweep interval. */
const PING_INTERVAL = "11 minutes"

/**
 * Counts the remaining keys twice: as soon as the queue is drained, and two days later. By then all earlier processes have
 * been killed, and only a new server and the sender are running.
 */
export const settle = (world: World, ended: ReadonlyArray<{ readonly kill: Effect.Effect<void> }>) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    const responder = yield* Responder.client()
    const isDone = yield* awaitDrained(responder)
    const soon = yield* countOwnedKeys
    // A reply that is written after its caller's layer has closed has no record. The first sweep writes one, and only a
    // sweep after that record's expiry deletes the reply.
    let running = ended
    for (const name of ["next server", "last server"]) {
      for (const process of running) yield* process.kill
      yield* Effect.sleep(EXPIRY_DELAY)
      running = [yield* world.spawn(name, serve(10))]
      for (let i = 0; i < 4; i++) {
        yield* Effect.retry(responder.cast("Ping"), { times: 10 })
        yield* Effect.sleep(PING_INTERVAL)
      }
    }
    return { isDone, soon, late: yield* countOwnedKeys }
  }).pipe(Effect.provide(tenant))

/** Number of processes running at the end: the last server and the sender. */
const LIVE_PROCESSES = 2

/** Returns the violated invariants. `all` means that no process crashed and no commit result was unknown. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>,
  options: { readonly all: boolean }
): ReadonlyArray<string> => {
  const problems = [...observed.problems]
  if (!final.isDone) problems.push("the queue was not drained within an hour")
  if (options.all && observed.calls > 0) problems.push(`${observed.calls} calls did not end`)
  if (options.all && final.soon.waits > 0) {
    problems.push(`${final.soon.waits} calls that timed out left their waiting markers`)
  }
  if (final.late.waits > 0) problems.push(`${final.late.waits} orphaned waiting markers were not deleted`)
  if (final.late.processes > LIVE_PROCESSES) {
    problems.push(`${final.late.processes} processes have keys in the store, but only ${LIVE_PROCESSES} are running`)
  }
  return problems
}
