/**
 * The workload of real processes: senders that number their messages, a server that writes down what it applied, and
 * what must hold between the two whatever went wrong.
 */
import { Effect, Exit, Option, Schema } from "effect"
import { BackendError, DgenServer, Tenant, Transaction } from "effect-dgen"
import * as Check from "../../src/testing/Check.ts"
import type { World } from "../../src/testing/Simulation.ts"

const Entry = Schema.Struct({ id: Schema.String, locked: Schema.Boolean })

export class Journal extends DgenServer.Service<Journal>()("Journal", {
  state: Schema.Struct({ entries: Schema.Array(Entry), notes: Schema.Int, urgent: Schema.Array(Schema.String) }),
  messages: {
    Append: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Record: DgenServer.cast({ payload: Schema.String }),
    Slow: DgenServer.call({ payload: Schema.String, success: Schema.Int, locks: true }),
    Urgent: DgenServer.cast({ payload: Schema.String })
  },
  actions: { Did: Schema.String }
}) {}

/** What one run of the workload is told, outside of the store. */
export interface Observations {
  /** Messages that their senders know to be sent, with the answers of calls. */
  readonly acknowledged: Map<string, number | undefined>
  /** Messages of which their senders know that nothing was written. */
  readonly rejected: Set<string>
  /** Messages that each sender got through, in its order. */
  readonly order: Map<string, Array<string>>
  /** Actions that ran. */
  readonly actions: Array<string>
  /** Who is in a locked section. */
  readonly inLockedHandler: Set<string>
}

export const makeObservations = (): Observations => ({
  acknowledged: new Map(),
  rejected: new Set(),
  order: new Map(),
  actions: [],
  inLockedHandler: new Set()
})

type State = (typeof Journal)["Service"] extends { readonly state: Effect.Effect<infer S | undefined, any> }
  ? Exclude<S, undefined>
  : never

const append = (state: State, id: string, locked: boolean): State => ({
  ...state,
  entries: [...state.entries, { id, locked }]
})

const appliedActions = (id: string) => [Journal.action("Did", id)]

const behaviour = Journal.behaviour({
  init: Effect.succeed({ entries: [], notes: 0, urgent: [] }),
  handlers: {
    Append: Effect.fnUntraced(function*(id, state) {
      yield* Transaction.add(["applied"], 1)
      return DgenServer.reply(state.entries.length + 1, append(state, id, false), appliedActions(id))
    }),
    Record: Effect.fnUntraced(function*(id, state) {
      yield* Transaction.add(["applied"], 1)
      return DgenServer.noReply(append(state, id, false), appliedActions(id))
    }),
    Slow: (_, state) => DgenServer.lock(state),
    Urgent: (id, state) => DgenServer.noReply({ ...state, urgent: [...state.urgent, id] })
  }
})

/** One life of a server: it consumes until its process ends. */
export const serve = (observed: Observations, options: DgenServer.Options) =>
  Effect.gen(function*() {
    yield* Journal.start(behaviour, { tuid: ["Journal"], ...options })
    return yield* Effect.never
  }).pipe(
    Effect.retry({ while: (error) => BackendError.isBackendError(error) }),
    Effect.provide(Journal.layerActions({ Did: (id) => Effect.sync(() => void observed.actions.push(id)) })),
    Effect.provide(Journal.layerLocked({
      Slow: (id) =>
        Effect.as(
          Effect.acquireUseRelease(
            Effect.sync(() => void observed.inLockedHandler.add(id)),
            () => Effect.sleep(id.length * 10),
            () => Effect.sync(() => void observed.inLockedHandler.delete(id))
          ),
          DgenServer.update((fresh: State) =>
            DgenServer.reply(fresh.entries.length + 1, append(fresh, id, true), appliedActions(id))
          )
        )
    })),
    Effect.provide(Tenant.layer(["journal"]))
  )

/** One life of a sender: so many messages, one after another, of kinds that the id chooses. */
export const send = (observed: Observations, sender: string, count: number) =>
  Effect.gen(function*() {
    const journal = yield* Journal.client()
    for (let i = 0; i < count; i++) {
      const id = `${sender}-${i}`
      const kind = i % 5
      const run: Effect.Effect<number | void, DgenServer.CallError> = kind === 4
        ? journal.call("Slow", id, { timeout: "2 minutes" })
        : kind % 2 === 0
        ? journal.call("Append", id, { timeout: "2 minutes" })
        : journal.cast("Record", id)
      const exit = yield* Effect.exit(run)
      if (Exit.isSuccess(exit)) {
        observed.acknowledged.set(id, exit.value ?? undefined)
        observed.order.set(sender, [...(observed.order.get(sender) ?? []), id])
      } else {
        const error = Exit.findErrorOption(exit)
        const isRejected = Option.isSome(error) && BackendError.isBackendError(error.value) &&
          !error.value.isMaybeCommitted && kind % 2 === 1
        if (isRejected) observed.rejected.add(id)
      }
    }
  }).pipe(Effect.provide(Tenant.layer(["journal"])))

/** The final state, once everything that was sent is handled. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* world.spawn("last server", serve(observed, { lockTimeout: "5 seconds", consumeK: 10 }))
    return yield* Effect.gen(function*() {
      const journal = yield* Journal.client()
      const isDone = Effect.zipWith(journal.queueLength, journal.locked, (length, locked) => length === 0 && !locked)
      // a lock that was broken leaves its message for a while
      for (let quiet = 0; quiet < 5;) {
        yield* Effect.sleep("10 seconds")
        quiet = (yield* isDone) ? quiet + 1 : 0
      }
      const applied = yield* Tenant.transact(Transaction.get(["applied"]))
      return {
        state: (yield* journal.state)!,
        applied: applied === undefined ? 0 : new DataView(applied.buffer).getInt32(0, true)
      }
    }).pipe(Effect.provide(Tenant.layer(["journal"])))
  })

/** What does not hold, in words; nothing when all does. */
export const check = (
  observed: Observations,
  { applied, state }: { readonly applied: number; readonly state: State },
  died: boolean
): ReadonlyArray<string> => {
  const ids = state.entries.map((entry) => entry.id)
  const positions = new Map(ids.map((id, index) => [id, index]))
  const problems = [
    ...Check.exactlyOnce({ acknowledged: observed.order, rejected: observed.rejected }, ids),
    ...Check.actions(observed.actions, ids, { all: !died })
  ]
  for (const [id, reply] of observed.acknowledged) {
    const at = positions.get(id)
    if (at !== undefined && reply !== undefined && reply !== at + 1) {
      problems.push(`${id} was answered ${reply}, and lies at ${at + 1}`)
    }
  }
  const counted = state.entries.filter((entry) => !entry.locked).length
  if (applied !== counted) problems.push(`${applied} applications were counted beside ${counted} entries`)
  return problems
}
