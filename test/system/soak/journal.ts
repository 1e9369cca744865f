/**
 * The journal workload for real processes. Senders number their messages, a server records the messages it applied, and
 * the checks compare the two after any failure.
 */
import { Effect, Exit, Option, Schema } from "effect"
import { BackendError, DgenServer, Tenant, Transaction } from "effect-dgen"
import * as Check from "../../../src/testing/Check.ts"
import type { World } from "../../../src/testing/Simulation.ts"

const Entry = Schema.Struct({ id: Schema.String, locked: Schema.Boolean })

export class Journal extends DgenServer.Service<Journal>()("Journal", {
  state: Schema.Struct({ entries: Schema.Array(Entry), notes: Schema.Int, urgent: Schema.Array(Schema.String) }),
  messages: {
    Append: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Record: DgenServer.cast({ payload: Schema.String }),
    Slow: DgenServer.call({ payload: Schema.String, success: Schema.Int, locks: true }),
    Urgent: DgenServer.cast({ payload: Schema.String })
  },
  actions: { Applied: Schema.String }
}) {}

/** The observations of one run, recorded outside the store. */
export interface Observations {
  /** Acknowledged messages, with the reply if the message was a call. */
  readonly acknowledged: Map<string, number | undefined>
  /** Messages whose send failed and is known not to have committed. */
  readonly rejected: Set<string>
  /** Acknowledged messages by sender, in sending order. */
  readonly order: Map<string, Array<string>>
  /** Actions that ran. */
  readonly actions: Array<string>
  /** Messages whose locked handler is running. */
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

const appliedActions = (id: string) => [Journal.action("Applied", id)]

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

/** Runs a server that consumes until its process ends. */
export const serve = (observed: Observations, options: DgenServer.Options) =>
  Effect.gen(function*() {
    yield* Journal.start(behaviour, { tuid: ["Journal"], ...options })
    return yield* Effect.never
  }).pipe(
    Effect.retry({ while: (error) => BackendError.isBackendError(error) }),
    Effect.provide(Journal.layerActions({ Applied: (id) => Effect.sync(() => void observed.actions.push(id)) })),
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

/** Runs a sender that sends `count` messages sequentially. The index of a message determines its kind. */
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

/** Stops the faults, waits until all messages are handled, and returns the final state. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* world.spawn("last server", serve(observed, { lockTimeout: "5 seconds", consumeK: 10 }))
    return yield* Effect.gen(function*() {
      const journal = yield* Journal.client()
      const isDone = Effect.zipWith(journal.queueLength, journal.locked, (length, locked) => length === 0 && !locked)
      // Require several quiet polls, because the message of a broken lock is handled again after a delay.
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

/** Returns the violated invariants. */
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
      problems.push(`${id} got the reply ${reply} but is at position ${at + 1}`)
    }
  }
  const counted = state.entries.filter((entry) => !entry.locked).length
  if (applied !== counted) problems.push(`the applied counter is ${applied}, but there are ${counted} entries`)
  return problems
}
