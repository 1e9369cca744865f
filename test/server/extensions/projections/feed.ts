/** A definition with events, and helpers, for the tests of projections. */
import { Effect, Exit, Layer, Schema, Scope } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { until } from "../../../support/until.ts"

export const feedOptions = { hosted: true, state: Schema.Int, messages: { Note: DgenServer.cast() } } as const

export class Feed extends DgenServer.Service<Feed>()("Feed", { ...feedOptions, events: Schema.Int }) {}

export class Brief
  extends DgenServer.Service<Brief>()("Feed", { ...feedOptions, events: Schema.Int, eventRetention: "1 second" })
{}

export type Batch = ReadonlyArray<DgenServer.ProjectedEvent<number>>

export const range = (from: number, to: number): Array<number> => Array.from({ length: to - from }, (_, i) => from + i)

export const eventsOf = (batch: Batch): Array<number> => batch.map(({ event }) => event)

/** Emits events in one transaction. By default they alternate between three servers. */
export const emit = (events: ReadonlyArray<number>, server?: string) =>
  Tenant.transact(Effect.forEach(events, (event) => Feed.emitTx(event, { tuid: [server ?? event % 3] })))

export const status = (name = "p") => Tenant.transact(Admin.projections.get("Feed", name))

export const caughtUp = (name = "p") => until(status(name), ({ pending }) => pending.count === 0)

export const untilAttempts = (count: number) =>
  Effect.map(until(status(), ({ lastError }) => (lastError?.attempts ?? 0) >= count), ({ lastError }) => lastError!)

/** Builds a layer, and returns an effect that closes it. */
export const run = Effect.fnUntraced(function*<A, E, R>(layer: Layer.Layer<A, E, R>) {
  const scope = yield* Scope.fork(yield* Scope.Scope)
  yield* Layer.buildWithScope(layer, scope)
  return Scope.close(scope, Exit.void)
})

const decodeList = (bytes: Uint8Array | undefined): Array<number> =>
  bytes === undefined ? [] : JSON.parse(Buffer.from(bytes).toString())

/** The handler of a transactional projection. It appends to a stored list, so a repeated event is visible. */
export const appendToList = (batch: Batch) =>
  Effect.flatMap(
    Transaction.get(["list"]),
    (bytes) => Transaction.set(["list"], Buffer.from(JSON.stringify([...decodeList(bytes), ...eventsOf(batch)])))
  )

export const storedList = Effect.map(Tenant.transact(Transaction.get(["list"])), decodeList)
