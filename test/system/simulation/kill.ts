/** Workload that kills a server while callers, senders, consumers and a locked handler are using it. */
import { Effect, Exit, Fiber, Random, Schema } from "effect"
import { DgenServer, Tenant, Tuple } from "effect-dgen"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

export class Target extends DgenServer.Service<Target>()("Target", {
  state: Schema.Struct({ count: Schema.Int, text: Schema.String }),
  messages: {
    Count: DgenServer.call({ success: Schema.Int }),
    Add: DgenServer.cast(),
    /** Never gets a reply. */
    Wait: DgenServer.call(),
    Hold: DgenServer.cast({ payload: Schema.Number, locks: true })
  }
}) {}

const behaviour = Target.behaviour({
  init: Effect.succeed({ count: 0, text: "" }),
  handlers: {
    Count: (_, state) => DgenServer.reply(state.count + 1, { ...state, count: state.count + 1 }),
    Add: (_, state) => DgenServer.noReply({ ...state, count: state.count + 1 }),
    Wait: (_, state) => DgenServer.noReply({ ...state, text: `${state.text}w` }),
    Hold: (_, state) => DgenServer.lock(state)
  }
})

export interface Observations {
  /** The times and the outcome of each `Wait` call. */
  readonly waits: Array<{ readonly begin: number; readonly end: number; readonly outcome: string }>
  started: number
  /** The kill happened between `killBegin` and `killEnd`, in store time. */
  killBegin: number
  killEnd: number
}

export const makeObservations = (): Observations => ({ waits: [], started: 0, killBegin: Infinity, killEnd: Infinity })

const tenant = Tenant.layer(["target"])

const start = (options: DgenServer.Options) =>
  Target.start(behaviour, { tuid: ["Target"], lockTimeout: "10 seconds", ...options }).pipe(
    Effect.retry(retryOnBackendError)
  )

const locked = Target.layerLocked({
  Hold: (millis, state) => Effect.as(Effect.sleep(millis), DgenServer.noReply({ ...state, text: `${state.text}h` }))
})

/** Starts the server once. It is not started again after the kill. */
export const serve = (observed: Observations, options: DgenServer.Options) =>
  Effect.gen(function*() {
    yield* start(options)
    observed.started++
    return yield* Effect.never
  }).pipe(Effect.scoped, Effect.provide(locked), Effect.provide(tenant))

/** Sends messages to the server until it has been killed. */
export const use = (observed: Observations) =>
  Effect.gen(function*() {
    const target = yield* Target.client()
    const wait = Effect.gen(function*() {
      const begin = yield* storeMillis
      const exit = yield* Effect.exit(target.call("Wait", undefined, { timeout: "5 minutes" }))
      const error: any = Exit.isFailure(exit) ? exit.cause.reasons.find(({ _tag }) => _tag === "Fail") : undefined
      observed.waits.push({ begin, end: yield* storeMillis, outcome: error?.error._tag ?? exit._tag })
    })
    const waits: Array<Fiber.Fiber<void>> = []
    for (let i = 0; observed.killEnd === Infinity || i < 6; i++) {
      if (i > 60) break
      waits.push(yield* Effect.forkChild(wait))
      if (i % 3 === 0) yield* Effect.exit(target.cast("Hold", (yield* Random.next) * 2_000))
      yield* Effect.exit(target.cast("Add"))
      yield* Effect.exit(target.call("Count", undefined, { timeout: "1 second" }))
      yield* Effect.sleep((yield* Random.next) * 1_000)
    }
    for (const fiber of waits) yield* Fiber.await(fiber)
  }).pipe(Effect.provide(tenant))

/** Monotonic time in milliseconds, which is the same in all simulated processes. */
const storeMillis = Effect.clockWith((clock) => Effect.sync(() => Number(clock.monotonicTimeNanosUnsafe()) / 1e6))

/** Kills the server from a process that does not consume. */
export const end = (observed: Observations) =>
  Effect.gen(function*() {
    const target = yield* start({ consume: false })
    observed.started++
    yield* Effect.sleep(5_000 + (yield* Random.next) * 10_000)
    observed.killBegin = yield* storeMillis
    yield* Effect.retry(target.kill, retryOnBackendError)
    observed.killEnd = yield* storeMillis
  }).pipe(Effect.scoped, Effect.provide(locked), Effect.provide(tenant))

/** Returns the server's keys after the workload, and again after an uncontended second start and kill. */
export const settle = (world: World) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* Effect.sleep("1 minute")
    const { prefix } = yield* CurrentTenant
    const keys = new ServerKeys(prefix, ["Target"], { name: "Target", hosted: false })
    const rows = Tenant.transact(
      Effect.flatMap(
        CurrentAttempt,
        (tx) => Effect.map(tx.getRange(keys.prefix, Ranges.endOf(keys.prefix)), (rows) => rows.map(({ key }) => key))
      )
    )
    const keyName = (key: Uint8Array) => String(Tuple.unpack(key, keys.prefix.length)[0])
    const recreated = (yield* rows).map(keyName)
    const second = yield* start({ consume: false })
    yield* second.kill
    return { recreated: [...new Set(recreated)], left: (yield* rows).map(keyName) }
  }).pipe(Effect.scoped, Effect.provide(locked), Effect.provide(tenant))

/** Names of the keys that clients can write under a killed server's prefix by sending later. */
const CLIENT_KEY_NAMES = new Set(["item", "push", "wait"])

/** An enqueue that began this many milliseconds before the kill has committed by then. */
const MAX_ENQUEUE_MILLIS = 5_000

/** Maximum time, in milliseconds, until a caller finds a stored reply, even if the notification is lost. */
const MAX_REPLY_DELAY_MILLIS = 45_000

/** Returns the violated invariants. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>
): ReadonlyArray<string> => {
  const problems: Array<string> = []
  for (const name of final.recreated) {
    if (!CLIENT_KEY_NAMES.has(name)) problems.push(`key "${name}" was written again after the kill`)
  }
  for (const name of final.left) problems.push(`key "${name}" remained under the prefix of a killed server`)
  for (const { begin, end, outcome } of observed.waits) {
    if (begin > observed.killBegin - MAX_ENQUEUE_MILLIS || end < observed.killBegin) continue
    if (outcome !== "ServerKilled") problems.push(`a call that was waiting during the kill ended with ${outcome}`)
    else if (end > observed.killEnd + MAX_REPLY_DELAY_MILLIS) problems.push("a call failed with ServerKilled too late")
  }
  return problems
}
