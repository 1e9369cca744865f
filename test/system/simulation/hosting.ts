/**
 * Workload for hosted servers while hosts crash, freeze, shut down and disagree about membership. It covers messages
 * from clients, between servers and from a server to itself, locks, timers that are replaced or cancelled, and servers
 * that terminate and are created again.
 *
 * Handled messages are counted in the store outside the state, because a state is deleted with its server.
 */
import { DateTime, Effect, Exit, Layer, Option, Random, Result, Schema } from "effect"
import { BackendError, DgenServer, Tenant, Transaction, Tuple } from "effect-dgen"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { QueueItems } from "../../../src/internal/queue/layout.ts"
import { IndexKeys, ReadyMarkers, ServerRef } from "../../../src/internal/queue/readyIndex.ts"
import { Agendas, decodeAlarm, toRow } from "../../../src/internal/server/storage/agenda/row.ts"
import { Timers } from "../../../src/internal/server/storage/agenda/timerRows.ts"
import { Headers, ServerKeys, serversPrefix } from "../../../src/internal/server/storage/layout/layout.ts"
import { alarmKey, Alarms } from "../../../src/internal/server/storage/rows/alarmIndex.ts"
import * as Header from "../../../src/internal/server/storage/rows/header.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { withClockOffset } from "../../support/setClock.ts"
import { retryOnBackendError } from "./retry.ts"

const NAME = "Ledger"

class Ledger extends DgenServer.Service<Ledger>()("Ledger", {
  state: Schema.Struct({ entries: Schema.Array(Schema.String), ticks: Schema.Int }),
  hosted: true,
  messages: {
    Append: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Record: DgenServer.cast({ payload: Schema.String }),
    /** `Later` forwards its id to the same server, and `Pass` to another server. */
    Later: DgenServer.cast({ payload: Schema.String }),
    Pass: DgenServer.cast({ payload: Schema.Struct({ id: Schema.String, to: Schema.Int }) }),
    Work: DgenServer.cast({ payload: Schema.String, locks: true }),
    Terminate: DgenServer.cast({ payload: Schema.String }),
    Tick: DgenServer.cast()
  }
}) {}

const SERVER_COUNT = 5

/** Index of the server that never terminates and has a repeating timer. */
const PERMANENT_SERVER = 0

const TICK_MILLIS = 7_000

const makeTuid = (ledger: number) => ["ledger", ledger]

/** The observations of one run, recorded outside the store. */
export interface Observations {
  readonly acknowledged: Set<string>
  readonly rejected: Set<string>
  /** For each timer, the earliest time at which it may fire (by the slowest clock) and the latest. */
  readonly timers: Map<string, { readonly notBefore: number; notAfter: number }>
  readonly problems: Set<string>
  /** Returns the store's time, which handlers cannot otherwise read. */
  now: () => number
}

export const makeObservations = (): Observations => ({
  acknowledged: new Set(),
  rejected: new Set(),
  timers: new Map(),
  problems: new Set(),
  now: () => 0
})

/** Records in the store that a message was handled, and when. */
const recordHandled = (observed: Observations, id: string) =>
  Effect.gen(function*() {
    const bytes = new Uint8Array(8)
    new DataView(bytes.buffer).setFloat64(0, observed.now())
    yield* Transaction.add(["handled", id], 1)
    yield* Transaction.set(["at", id], bytes)
  })

type State = { readonly entries: ReadonlyArray<string>; readonly ticks: number }

const added = (state: State, id: string): State => ({ ...state, entries: [...state.entries, id] })

const makeBehaviour = (observed: Observations) =>
  Ledger.behaviour({
    init: Effect.succeed({ entries: [], ticks: 0 }),
    handlers: {
      Append: (id, state) =>
        Effect.as(recordHandled(observed, id), DgenServer.reply(state.entries.length + 1, added(state, id))),
      Record: (id, state) => Effect.as(recordHandled(observed, id), DgenServer.noReply(added(state, id))),
      Later: (id, state) => Effect.as(Ledger.castSelfTx("Record", id), DgenServer.noReply(state)),
      Pass: ({ id, to }, state) =>
        Effect.as(Ledger.castTx("Record", id, { tuid: makeTuid(to) }), DgenServer.noReply(state)),
      Work: (_, state) => DgenServer.lock(state),
      Terminate: (id) => Effect.as(recordHandled(observed, id), DgenServer.noReply(DgenServer.terminate)),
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
      return DgenServer.update((fresh: State) =>
        Effect.as(recordHandled(observed, id), DgenServer.noReply(added(fresh, id)))
      )
    })
  })

export const tenant = Tenant.layer(["ledger"])

export const hostLayer = (observed: Observations, options: DgenServer.HostOptions) =>
  Ledger.layerHost(makeBehaviour(observed), { lockTimeout: "5 seconds", ...options }).pipe(
    Layer.provide(makeLockedHandlers(observed))
  )

/** Runs a host. It also makes calls, which are handled inline if this host activates the server first. */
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

/**
 * Maximum backward clock jump, in milliseconds. It is too small to restart a timer, so no occurrence may fire twice.
 */
const SET_BACK_MILLIS = 50_000

/**
 * Runs a host whose clock jumps back and forth every few seconds. The clock is never ahead, so no timer may fire early.
 */
export const hostWithClockJumps = (observed: Observations, options: DgenServer.HostOptions) =>
  Effect.gen(function*() {
    const clock = { aheadMillis: 0 }
    yield* Effect.forkChild(Effect.forever(Effect.gen(function*() {
      yield* Effect.sleep((yield* Random.next) * 3_000)
      clock.aheadMillis = clock.aheadMillis < 0 ? 0 : -(yield* Random.nextIntBetween(1, SET_BACK_MILLIS))
    })))
    return yield* withClockOffset(clock, host(observed, options))
  })

/** Repeatedly starts a host and shuts it down gracefully, in one process. */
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

/** Runs a sender. */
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
          // A call that may run inline can fail for its caller and still take effect.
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
          if (to !== PERMANENT_SERVER) note([id], yield* Effect.exit(ledger.cast("Terminate", id)))
          break
        default:
          yield* setTimers(observed, id)
      }
      yield* Effect.sleep((yield* Random.next) * 2_000)
    }
  }).pipe(Effect.provide(tenant))

/** Sets a timer on the permanent server, and randomly replaces or cancels it. */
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

/** Sets the repeating timer. */
export const setTick = Effect.gen(function*() {
  const ledger = yield* Ledger.client({ tuid: makeTuid(PERMANENT_SERVER) })
  yield* Effect.retry(ledger.castLater("Tick", { every: TICK_MILLIS, id: "tick" }), retryOnBackendError)
}).pipe(Effect.provide(tenant))

/** The stored facts about a server's pending work and timers. */
interface ServerStatus {
  readonly tuid: Tuple.Tuple
  hasWork: boolean
  firstTimer: number | undefined
  alarm: number | undefined
}

/** Reads the ready index, the alarm index and the pending work of all servers from one snapshot. */
const readSnapshot = Effect.gen(function*() {
  const tx = yield* CurrentAttempt
  const indexes = new IndexKeys(tx.prefix, NAME)
  const under = (prefix: Uint8Array) => tx.getRange(prefix, Ranges.endOf(prefix), { snapshot: true })
  const definitionPrefix = Tuple.pack([NAME], serversPrefix(tx.prefix))
  const [readyRows, alarmRows, rows] = yield* Effect.all([
    under(ReadyMarkers.prefixOf(indexes)),
    under(Alarms.prefixOf(indexes)),
    under(definitionPrefix)
  ])
  const servers = new Map<string, ServerStatus>()
  for (const { key, value } of rows) {
    const [tuid, part, due] = Tuple.unpack(key, definitionPrefix.length) as [Tuple.Tuple, string, number]
    const keys = new ServerKeys(tx.prefix, tuid, { name: NAME, hosted: true })
    const status = servers.get(keys.prefixString) ?? { tuid, hasWork: false, firstTimer: undefined, alarm: undefined }
    servers.set(keys.prefixString, status)
    if (part === QueueItems.name[0]) status.hasWork = true
    if (part === Headers.name[0]) {
      const header = Result.getOrThrow(Header.decode(value))
      status.hasWork ||= header.lock !== undefined
    }
    if (part === Timers.name[0]) status.firstTimer = Math.min(status.firstTimer ?? Infinity, due)
    if (part === Agendas.name[0]) {
      status.alarm = decodeAlarm(value)
      status.firstTimer = toRow(value).timers[0]?.due
    }
  }
  const entries = new Set(readyRows.map(({ key }) => Buffer.from(key).toString("hex")))
  const due = new Set(alarmRows.map(({ key }) => Buffer.from(key).toString("hex")))
  return { servers, entries, due, indexes, prefix: tx.prefix }
})

type Snapshot = Effect.Success<typeof readSnapshot>

const hasReadyMarker = ({ entries, prefix }: Snapshot, tuid: Tuple.Tuple): boolean =>
  entries.has(Buffer.from(new ServerKeys(prefix, tuid, { name: NAME, hosted: true }).ref.readyKey).toString("hex"))

const hasAlarm = ({ due, indexes }: Snapshot, { tuid, alarm }: ServerStatus): boolean =>
  alarm !== undefined && due.has(Buffer.from(alarmKey(new ServerRef(indexes, NAME, tuid), alarm)).toString("hex"))

/**
 * Checks two invariants that hold at all times: a server with pending work has a ready marker, and a server with timers
 * has an alarm that is early enough.
 */
const findMissingIndexRows = (snapshot: Snapshot): ReadonlyArray<string> =>
  [...snapshot.servers.values()].flatMap((status) => {
    const label = JSON.stringify(status.tuid)
    if (hasReadyMarker(snapshot, status.tuid)) return []
    const problems: Array<string> = []
    if (status.hasWork) problems.push(`${label} has pending work but no ready marker`)
    if (status.firstTimer === undefined) return problems
    if (!hasAlarm(snapshot, status) || status.alarm! > status.firstTimer) {
      problems.push(`${label} has a timer but no alarm for it`)
    }
    return problems
  })

/** Reports index rows that remain although all servers are idle. */
const findLeftoverIndexRows = (snapshot: Snapshot): ReadonlyArray<string> => {
  const withAlarm = [...snapshot.servers.values()].filter((status) => status.alarm !== undefined)
  const problems: Array<string> = []
  // A server whose alarm has just fired has a ready marker instead.
  const indexed = withAlarm.filter((status) => hasAlarm(snapshot, status))
  if (snapshot.due.size !== indexed.length) problems.push(`${snapshot.due.size - indexed.length} alarms are left over`)
  if (snapshot.entries.size > 1) problems.push(`${snapshot.entries.size} ready markers are left over`)
  for (const status of withAlarm) {
    if (status.firstTimer === undefined) problems.push("a server without timers has an alarm")
  }
  return problems
}

/** Checks the index invariants periodically. */
export const watch = (observed: Observations) =>
  Effect.forever(Effect.gen(function*() {
    yield* Effect.sleep("700 millis")
    for (const problem of findMissingIndexRows(yield* Tenant.transact(readSnapshot))) observed.problems.add(problem)
  })).pipe(Effect.provide(tenant))

const decodeInt32 = (bytes: Uint8Array): number => new DataView(bytes.buffer, bytes.byteOffset).getInt32(0, true)

const decodeMillis = (bytes: Uint8Array): number => new DataView(bytes.buffer, bytes.byteOffset).getFloat64(0)

const SETTLING_MILLIS = 5 * 60_000

/** Maximum number of final reads. A tick can be queued during one read, but is handled before the next. */
const MAX_FINAL_READS = 3

/** Reads the stored results of the workload. */
export const readFinalState = (observed: Observations) =>
  Effect.gen(function*() {
    const snapshot = yield* Tenant.transact(readSnapshot)
    const read = (kind: string) => Tenant.transact(Transaction.getRange([kind]))
    const [handledRows, timeRows, ticks] = yield* Effect.all([read("handled"), read("at"), read("tick")])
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

/** Stops the faults, lets the remaining work finish, and returns the final contents of the store. */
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

/** Minimum number of ticks at the end of a run. */
export const MIN_TICKS = SETTLING_MILLIS / TICK_MILLIS - 2

/** Returns the violated invariants. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>,
  minTicks = MIN_TICKS
): ReadonlyArray<string> => {
  const problems = [...final.problems, ...final.missing, ...final.left]
  if (!final.isDone) problems.push("some messages were still unhandled at the end")
  for (const id of observed.acknowledged) if (!final.handled.has(id)) problems.push(`${id} was acknowledged but lost`)
  for (const id of observed.rejected) if (final.handled.has(id)) problems.push(`${id} was rejected but handled`)
  for (const [id, times] of final.handled) if (times !== 1) problems.push(`${id} was handled ${times} times`)
  for (const [due, times] of final.ticks) {
    if (times !== 1) problems.push(`the tick due at ${due} was handled ${times} times`)
  }
  if (final.ticks.size < minTicks) problems.push(`only ${final.ticks.size} ticks were handled`)
  for (const [id, { notAfter, notBefore }] of observed.timers) {
    const at = final.at.get(id)
    if (at === undefined) continue
    if (at < notBefore) problems.push(`${id} was sent ${notBefore - at} ms too early`)
    if (at > notAfter) problems.push(`${id} was handled ${at - notAfter} ms after its timer was replaced or cancelled`)
  }
  return problems
}
