/**
 * Hosted servers while hosts die, stand still, leave and disagree: messages to them, between them and to themselves, locks,
 * timers that are set again and cancelled, and servers that are gone and begin anew.
 *
 * What a handler did is counted in the store, beside its state: states end with their servers.
 */
import { DateTime, Effect, Exit, Layer, Option, Random, Result, Schema } from "effect"
import { BackendError, DgenServer, Tenant, Transaction, Tuple } from "effect-dgen"
import * as Ranges from "../../src/internal/encoding/tuple/ranges.ts"
import * as Header from "../../src/internal/server/storage/header.ts"
import { ServerKeys, serversPrefix } from "../../src/internal/server/storage/layout.ts"
import { decodeAlarm } from "../../src/internal/server/storage/alarmIndex.ts"
import { IndexKeys } from "../../src/internal/server/storage/readyIndex.ts"
import { CurrentAttempt } from "../../src/internal/transaction/service.ts"
import type { World } from "../../src/testing/Simulation.ts"
import { withClockOffset } from "../support/setClock.ts"
import { retryOnBackendError } from "./retry.ts"

const NAME = "Ward"

class Ledger extends DgenServer.Service<Ledger>()("Ward", {
  state: Schema.Struct({ entries: Schema.Array(Schema.String), ticks: Schema.Int }),
  hosted: true,
  messages: {
    Append: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Record: DgenServer.cast({ payload: Schema.String }),
    /** To itself, and to another one. */
    Later: DgenServer.cast({ payload: Schema.String }),
    Pass: DgenServer.cast({ payload: Schema.Struct({ id: Schema.String, to: Schema.Int }) }),
    Work: DgenServer.cast({ payload: Schema.String, locks: true }),
    Leave: DgenServer.cast({ payload: Schema.String }),
    Tick: DgenServer.cast()
  }
}) {}

const SERVER_COUNT = 5

/** This one is never gone, and has a timer that comes again. */
const PERMANENT_SERVER = 0

const TICK_MILLIS = 7_000

const makeTuid = (ledger: number) => ["ward", ledger]

/** What one run is told, outside of the store. */
export interface Observations {
  readonly acknowledged: Set<string>
  readonly rejected: Set<string>
  /** Timers: from when on they may be sent, by the slowest clock, and from when on they may not. */
  readonly timers: Map<string, { readonly notBefore: number; notAfter: number }>
  readonly problems: Set<string>
  /** The store's time, which handlers have no other way to know. */
  now: () => number
}

export const makeObservations = (): Observations => ({
  acknowledged: new Set(),
  rejected: new Set(),
  timers: new Map(),
  problems: new Set(),
  now: () => 0
})

/** Counts that a message was handled, and when. */
const recordHandled = (observed: Observations, id: string) =>
  Effect.gen(function*() {
    const bytes = new Uint8Array(8)
    new DataView(bytes.buffer).setFloat64(0, observed.now())
    yield* Transaction.add(["did", id], 1)
    yield* Transaction.set(["at", id], bytes)
  })

type State = { readonly entries: ReadonlyArray<string>; readonly ticks: number }

const added = (state: State, id: string): State => ({ ...state, entries: [...state.entries, id] })

const makeBehaviour = (observed: Observations) =>
  Ledger.behaviour({
    init: Effect.succeed({ entries: [], ticks: 0 }),
    handlers: {
      Append: (id, state) => Effect.as(recordHandled(observed, id), DgenServer.reply(state.entries.length + 1, added(state, id))),
      Record: (id, state) => Effect.as(recordHandled(observed, id), DgenServer.noReply(added(state, id))),
      Later: (id, state) => Effect.as(Effect.orDie(Ledger.castSelfTx("Record", id)), DgenServer.noReply(state)),
      Pass: ({ id, to }, state) =>
        Effect.as(Effect.orDie(Ledger.castTx("Record", id, { tuid: makeTuid(to) })), DgenServer.noReply(state)),
      Work: (_, state) => DgenServer.lock(state),
      Leave: (id) => Effect.as(recordHandled(observed, id), DgenServer.noReply(DgenServer.terminate)),
      Tick: (_, state, { timer }) =>
        Effect.as(
          Transaction.add(["tick", DateTime.toEpochMillis(timer!.due)], 1),
          DgenServer.noReply({ ...state, ticks: state.ticks + 1 })
        )
    }
  })

const makeLockedHandlers = (observed: Observations) =>
  Ledger.layerLocked({
    Work: Effect.fnUntraced(function*(id) {
      yield* Effect.sleep((yield* Random.next) * 3_000)
      return DgenServer.update((fresh: State) => Effect.as(recordHandled(observed, id), DgenServer.noReply(added(fresh, id))))
    })
  })

export const tenant = Tenant.layer(["ward"])

export const hostLayer = (observed: Observations, options: DgenServer.HostOptions) =>
  Ledger.layerHost(makeBehaviour(observed), { lockTimeout: "5 seconds", ...options }).pipe(Layer.provide(makeLockedHandlers(observed)))

/** One life of a host: its own calls are handled inline where it works on the server first. */
export const host = (observed: Observations, options: DgenServer.HostOptions, calls = 3) =>
  Effect.gen(function*() {
    yield* Layer.build(Layer.fresh(hostLayer(observed, options)))
    for (let i = 0; i < calls; i++) {
      yield* Effect.sleep((yield* Random.next) * 5_000)
      const ledger = yield* Ledger.client({ tuid: makeTuid(yield* Random.nextIntBetween(0, SERVER_COUNT)) })
      yield* Effect.exit(ledger.call("Append", `inline-${yield* Random.next}`, { timeout: "20 seconds" }))
    }
    return yield* Effect.never
  }).pipe(Effect.scoped, Effect.retry(retryOnBackendError), Effect.provide(tenant))

/** Less than makes a timer begin anew: no tick may come twice for it. */
const SET_BACK_MILLIS = 50_000

/** The same with a clock that is set back and forth every few seconds; it is never ahead, so no timer may be early. */
export const hostWithClockJumps = (observed: Observations, options: DgenServer.HostOptions) =>
  Effect.gen(function*() {
    const clock = { aheadMillis: 0 }
    yield* Effect.forkChild(Effect.forever(Effect.gen(function*() {
      yield* Effect.sleep((yield* Random.next) * 3_000)
      clock.aheadMillis = clock.aheadMillis < 0 ? 0 : -(yield* Random.nextIntBetween(1, SET_BACK_MILLIS))
    })))
    return yield* withClockOffset(clock, host(observed, options))
  })

/** Hosts that come and leave in good order, in one process. */
export const transientHosts = (observed: Observations) =>
  Effect.gen(function*() {
    for (let i = 0; i < 6; i++) {
      const scope = Effect.scoped(
        Effect.andThen(
          Layer.build(Layer.fresh(hostLayer(observed, { shutdownGrace: "1 second" }))),
          Effect.flatMap(Random.next, (part) => Effect.sleep(part * 20_000))
        )
      )
      yield* Effect.retry(scope, retryOnBackendError)
      yield* Effect.sleep((yield* Random.next) * 10_000)
    }
  }).pipe(Effect.provide(tenant))

const SKEW_MILLIS = 2_000

/** One life of a sender. */
export const send = (observed: Observations, sender: string, count: number) =>
  Effect.gen(function*() {
    const note = (ids: ReadonlyArray<string>, exit: Exit.Exit<unknown, unknown>) => {
      if (Exit.isSuccess(exit)) return ids.forEach((id) => observed.acknowledged.add(id))
      const error = Option.getOrUndefined(Exit.findErrorOption(exit))
      if (BackendError.isBackendError(error) && !error.isMaybeCommitted) ids.forEach((id) => observed.rejected.add(id))
    }
    for (let i = 0; i < count; i++) {
      const to = yield* Random.nextIntBetween(0, SERVER_COUNT)
      const ledger = yield* Ledger.client({ tuid: makeTuid(to) })
      const id = `${sender}-${i}`
      const timeout = "2 minutes"
      switch ((i + sender.charCodeAt(0)) % 7) {
        case 0: {
          // a call that may run inline can be lost to its caller and be done
          const exit = yield* Effect.exit(ledger.call("Append", id, { timeout }))
          if (Exit.isSuccess(exit)) note([id], exit)
          break
        }
        case 1:
          note([id], yield* Effect.exit(ledger.cast("Record", id)))
          break
        case 2:
          note([id], yield* Effect.exit(ledger.cast("Later", id)))
          break
        case 3:
          note([id], yield* Effect.exit(ledger.cast("Pass", { id, to: (to + 1) % SERVER_COUNT })))
          break
        case 4:
          note([id], yield* Effect.exit(ledger.cast("Work", id)))
          break
        case 5:
          if (to !== PERMANENT_SERVER) note([id], yield* Effect.exit(ledger.cast("Leave", id)))
          break
        default:
          yield* setTimers(observed, id)
      }
      yield* Effect.sleep((yield* Random.next) * 2_000)
    }
  }).pipe(Effect.provide(tenant))

/** A timer of the steady ward, which may be set again, or cancelled. */
const setTimers = (observed: Observations, id: string) =>
  Effect.gen(function*() {
    const ledger = yield* Ledger.client({ tuid: makeTuid(PERMANENT_SERVER) })
    const part = yield* Random.next
    const set = (payload: string, after: number) =>
      Effect.gen(function*() {
        const notBefore = observed.now() + after - 2 * SKEW_MILLIS
        observed.timers.set(payload, { notBefore, notAfter: Infinity })
        const exit = yield* Effect.exit(ledger.castLater("Record", payload, { delay: after, id }))
        return { exit, payload }
      })
    const first = yield* set(`${id}-first`, part * 10_000)
    if (part < 0.3) return Exit.isSuccess(first.exit) && observed.acknowledged.add(first.payload)
    yield* Effect.sleep(part * 8_000)
    if (part < 0.6) {
      const second = yield* set(`${id}-second`, part * 5_000)
      if (Exit.isFailure(second.exit)) return
      observed.acknowledged.add(second.payload)
    } else if (Exit.isFailure(yield* Effect.exit(ledger.cancelTimer(id)))) return
    observed.timers.get(first.payload)!.notAfter = observed.now()
  })

/** Sets the timer that comes again. */
export const setTick = Effect.gen(function*() {
  const ledger = yield* Ledger.client({ tuid: makeTuid(PERMANENT_SERVER) })
  yield* Effect.retry(ledger.castLater("Tick", { every: TICK_MILLIS, id: "tick" }), retryOnBackendError)
}).pipe(Effect.provide(tenant))

/** What the store says of a server that is not at rest. */
interface ServerStatus {
  readonly tuid: Tuple.Tuple
  hasWork: boolean
  firstTimer: number | undefined
  alarm: number | undefined
}

/** Reads a tenant at one moment: entries, wake-ups, and what the servers have to do. */
const readSnapshot = Effect.gen(function*() {
  const tx = yield* CurrentAttempt
  const indexes = new IndexKeys(tx.prefix, NAME)
  const under = (prefix: Uint8Array) => tx.getRange(prefix, Ranges.endOf(prefix), { snapshot: true })
  const definitionPrefix = Tuple.pack([NAME], serversPrefix(tx.prefix))
  const [readyRows, alarmRows, rows] = yield* Effect.all([
    under(indexes.ready),
    under(indexes.alarms),
    under(definitionPrefix)
  ])
  const servers = new Map<string, ServerStatus>()
  for (const { key, value } of rows) {
    const [tuid, part, due] = Tuple.unpack(key, definitionPrefix.length) as [Tuple.Tuple, string, number]
    const keys = new ServerKeys(tx.prefix, tuid, { name: NAME, hosted: true })
    const status = servers.get(keys.prefixString) ?? { tuid, hasWork: false, firstTimer: undefined, alarm: undefined }
    servers.set(keys.prefixString, status)
    if (part === "item") status.hasWork = true
    if (part === "header") {
      const header = Result.getOrThrow(Header.decode(value))
      status.hasWork ||= header.lock !== undefined
    }
    if (part === "timer") status.firstTimer ??= due
    if (part === "alarm") status.alarm = decodeAlarm(value)
  }
  const entries = new Set(readyRows.map(({ key }) => Buffer.from(key).toString("hex")))
  const due = new Set(alarmRows.map(({ key }) => Buffer.from(key).toString("hex")))
  return { servers, entries, due, indexes, prefix: tx.prefix }
})

type Snapshot = Effect.Success<typeof readSnapshot>

const hasReadyMarker = ({ entries, prefix }: Snapshot, tuid: Tuple.Tuple): boolean =>
  entries.has(Buffer.from(new ServerKeys(prefix, tuid, { name: NAME, hosted: true }).ref.readyKey).toString("hex"))

const hasAlarm = ({ due, indexes }: Snapshot, { tuid, alarm }: ServerStatus): boolean =>
  alarm !== undefined && due.has(Buffer.from(indexes.alarmKey(alarm, tuid)).toString("hex"))

/** What does not hold at any moment: a server that has something to do has an entry, one that has timers is woken in time. */
const findMissingIndexRows = (snapshot: Snapshot): ReadonlyArray<string> =>
  [...snapshot.servers.values()].flatMap((status) => {
    const label = JSON.stringify(status.tuid)
    if (hasReadyMarker(snapshot, status.tuid)) return []
    const problems: Array<string> = []
    if (status.hasWork) problems.push(`${label} has something to do, and no entry`)
    if (status.firstTimer === undefined) return problems
    if (!hasAlarm(snapshot, status) || status.alarm! > status.firstTimer) {
      problems.push(`${label} has a timer, and no wake-up for it`)
    }
    return problems
  })

/** What is too much once everything is at rest. */
const findLeftoverIndexRows = (snapshot: Snapshot): ReadonlyArray<string> => {
  const withAlarm = [...snapshot.servers.values()].filter((status) => status.alarm !== undefined)
  const problems: Array<string> = []
  // one that was woken just now has an entry instead
  const indexed = withAlarm.filter((status) => hasAlarm(snapshot, status))
  if (snapshot.due.size !== indexed.length) problems.push(`${snapshot.due.size - indexed.length} wake-ups are left`)
  if (snapshot.entries.size > 1) problems.push(`${snapshot.entries.size} entries are left`)
  for (const status of withAlarm) if (status.firstTimer === undefined) problems.push("a wake-up of a server without timers")
  return problems
}

/** Looks at the store again and again. */
export const watch = (observed: Observations) =>
  Effect.forever(Effect.gen(function*() {
    yield* Effect.sleep("700 millis")
    for (const problem of findMissingIndexRows(yield* Tenant.transact(readSnapshot))) observed.problems.add(problem)
  })).pipe(Effect.provide(tenant))

const decodeInt32 = (bytes: Uint8Array): number => new DataView(bytes.buffer, bytes.byteOffset).getInt32(0, true)

const decodeMillis = (bytes: Uint8Array): number => new DataView(bytes.buffer, bytes.byteOffset).getFloat64(0)

const SETTLING_MILLIS = 5 * 60_000

/** The tick can be on its way at the moment of a look, and is not at the next one. */
const MAX_FINAL_READS = 3

/** What the store holds of what was sent. */
export const readFinalState = (observed: Observations) =>
  Effect.gen(function*() {
    const snapshot = yield* Tenant.transact(readSnapshot)
    const read = (kind: string) => Tenant.transact(Transaction.getRange([kind]))
    const [handledRows, timeRows, ticks] = yield* Effect.all([read("did"), read("at"), read("tick")])
    return {
      missing: findMissingIndexRows(snapshot),
      left: findLeftoverIndexRows(snapshot),
      isDone: [...snapshot.servers.values()].every((status) => !status.hasWork),
      handled: new Map(handledRows.map(({ key, value }) => [key[1] as string, decodeInt32(value)])),
      at: new Map(timeRows.map(({ key, value }) => [key[1] as string, decodeMillis(value)])),
      ticks: new Map(ticks.map(({ key, value }) => [key[1] as number, decodeInt32(value)])),
      problems: [...observed.problems]
    }
  }).pipe(Effect.provide(tenant))

/** What the store holds when all is over. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    const last = yield* world.spawn("last host", host(observed, {}, 0))
    yield* Effect.sleep(SETTLING_MILLIS)
    const readSnapshot = Effect.delay(readFinalState(observed), "1 second")
    const all = yield* Effect.repeat(readSnapshot, { until: ({ isDone }) => isDone, times: MAX_FINAL_READS - 1 })
    yield* last.kill
    return all
  })

/** The ticks that there are at least when all is over. */
export const MIN_TICKS = SETTLING_MILLIS / TICK_MILLIS - 2

/** What does not hold, in words. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>,
  minTicks = MIN_TICKS
): ReadonlyArray<string> => {
  const problems = [...final.problems, ...final.missing, ...final.left]
  if (!final.isDone) problems.push("what was sent is not handled when all is over")
  for (const id of observed.acknowledged) if (!final.handled.has(id)) problems.push(`${id} was acknowledged, and is lost`)
  for (const id of observed.rejected) if (final.handled.has(id)) problems.push(`${id} was refused, and was handled`)
  for (const [id, times] of final.handled) if (times !== 1) problems.push(`${id} was handled ${times} times`)
  for (const [due, times] of final.ticks) {
    if (times !== 1) problems.push(`the tick of ${due} was handled ${times} times`)
  }
  if (final.ticks.size < minTicks) problems.push(`there were ${final.ticks.size} ticks`)
  for (const [id, { notAfter, notBefore }] of observed.timers) {
    const at = final.at.get(id)
    if (at === undefined) continue
    if (at < notBefore) problems.push(`${id} was sent ${notBefore - at} ms too early`)
    if (at > notAfter) problems.push(`${id} was handled ${at - notAfter} ms after its timer was set again or cancelled`)
  }
  return problems
}
