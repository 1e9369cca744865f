/**
 * The main simulation workload. Senders number their messages, a server records the messages it applied, and the checks
 * compare the two under any faults.
 *
 * Handlers also report observations directly to the test. They report only what they read from a store snapshot, so an
 * observation is valid even if its transaction attempt does not commit.
 */
import { Effect, Exit, Option, Random, Schema } from "effect"
import { BackendError, DgenServer, Tenant, Transaction } from "effect-dgen"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import * as Check from "../../../src/testing/Check.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const Entry = Schema.Struct({
  id: Schema.String,
  how: Schema.Literals(["queued", "update", "plain"]),
  /** Identifies the transaction attempt of a batch. It is 0 for entries written by locked handlers. */
  batch: Schema.Int
})

export class Journal extends DgenServer.Service<Journal>()("Journal", {
  state: Schema.Struct({ entries: Schema.Array(Entry), notes: Schema.Int, urgent: Schema.Array(Schema.String) }),
  messages: {
    Append: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Record: DgenServer.cast({ payload: Schema.String }),
    /** Does not change the state, so only its queue item can cause a conflict. */
    Tally: DgenServer.cast({ payload: Schema.String }),
    Slow: DgenServer.call({ payload: Schema.String, success: Schema.Int, locks: true }),
    Work: DgenServer.cast({ payload: Schema.String, locks: true }),
    Urgent: DgenServer.cast({ payload: Schema.String }),
    Note: DgenServer.cast({ payload: Schema.String })
  },
  actions: { Applied: Schema.String }
}) {}

type State = {
  readonly entries: ReadonlyArray<typeof Entry.Type>
  readonly notes: number
  readonly urgent: ReadonlyArray<string>
}

/** One run of an action: the server instance that ran it and the state that it saw. */
interface ActionRun {
  readonly instance: number
  readonly id: string
  readonly state: State
}

/** The observations of one run, recorded outside the store. */
export interface Observations {
  /** Replies to calls, by message id. */
  readonly replies: Map<string, number>
  /** Acknowledged messages by sender, in sending order. A message that a lock may reorder has a separate list. */
  readonly acknowledged: Map<string, Array<string>>
  readonly tallies: Set<string>
  readonly urgent: Set<string>
  /** Messages whose send failed and is known not to have committed. */
  readonly rejected: Set<string>
  /** The logical times at which the send of each queued message began and ended. */
  readonly spans: Map<string, { readonly begin: number; end: number }>
  readonly actions: Array<ActionRun>
  /** The number of entries that each locked handler first saw, by message and attempt. */
  readonly lockedEntryCounts: Map<string, number>
  readonly problems: Array<string>
  readonly batches: WeakMap<object, number>
  instances: number
  clock: number
  lastBatch: number
}

export const makeObservations = (): Observations => ({
  replies: new Map(),
  acknowledged: new Map(),
  tallies: new Set(),
  urgent: new Set(),
  rejected: new Set(),
  spans: new Map(),
  actions: [],
  lockedEntryCounts: new Map(),
  problems: [],
  batches: new WeakMap(),
  instances: 0,
  clock: 0,
  lastBatch: 0
})

const append = (state: State, id: string, how: typeof Entry.Type["how"], batch: number): State => ({
  ...state,
  entries: [...state.entries, { id, how, batch }]
})

const appliedActions = (id: string) => [Journal.action("Applied", id)]

const makeBehaviour = (observed: Observations) => {
  const batch = Effect.map(CurrentAttempt, (tx) => {
    if (!observed.batches.has(tx)) observed.batches.set(tx, ++observed.lastBatch)
    return observed.batches.get(tx)!
  })
  return Journal.behaviour({
    init: Effect.succeed({ entries: [], notes: 0, urgent: [] }),
    handlers: {
      Append: Effect.fnUntraced(function*(id, state) {
        yield* Transaction.add(["applied"], 1)
        return DgenServer.reply(state.entries.length + 1, append(state, id, "queued", yield* batch), appliedActions(id))
      }),
      Record: Effect.fnUntraced(function*(id, state) {
        yield* Transaction.add(["applied"], 1)
        return DgenServer.noReply(append(state, id, "queued", yield* batch), appliedActions(id))
      }),
      Tally: (id, state) => Effect.as(Transaction.add(["tally", id], 1), DgenServer.noReply(state)),
      Slow: (_, state) => DgenServer.lock(state),
      Work: (_, state) => DgenServer.lock(state),
      Urgent: (id, state) => DgenServer.noReply({ ...state, urgent: [...state.urgent, id] }),
      Note: (_, state) =>
        Effect.as(Transaction.add(["notes"], 1), DgenServer.noReply({ ...state, notes: state.notes + 1 }))
    }
  })
}

/**
 * Returns locked handlers that check mutual exclusion: only priority casts may change the state while the lock is held.
 */
const makeLockedHandlers = (observed: Observations) => {
  const checkExclusion = (id: string, attempt: number, state: State) => {
    const key = `${id} attempt ${attempt}`
    const first = observed.lockedEntryCounts.get(key) ?? state.entries.length
    observed.lockedEntryCounts.set(key, first)
    if (first !== state.entries.length) observed.problems.push(`a queued message was handled during the lock of ${key}`)
  }
  return Journal.layerLocked({
    Slow: (id, state, { attempt }) =>
      Effect.andThen(
        Effect.sync(() => checkExclusion(id, attempt, state)),
        Effect.as(
          Effect.sleep(id.length * 10),
          DgenServer.update((fresh: State) => {
            checkExclusion(id, attempt, fresh)
            return DgenServer.reply(fresh.entries.length + 1, append(fresh, id, "update", 0), appliedActions(id))
          })
        )
      ),
    Work: Effect.fnUntraced(function*(id, state, { attempt }) {
      checkExclusion(id, attempt, state)
      yield* Effect.sleep((yield* Random.next) * 1_000)
      return DgenServer.noReply({ ...append(state, id, "plain", 0), notes: state.notes + 1 }, appliedActions(id))
    })
  })
}

/** Sends priority casts from the server's process. Some of them change a field that locked handlers also change. */
const sendPriorityCasts = (
  observed: Observations,
  journal: { readonly priorityCast: (tag: "Note" | "Urgent", id: string) => Effect.Effect<void, unknown> },
  instance: number,
  count: number
) =>
  Effect.gen(function*() {
    for (let i = 0; i < count; i++) {
      yield* Effect.sleep((yield* Random.next) * 2_000)
      const id = `urgent-${instance}-${i}`
      const exit = yield* Effect.exit(journal.priorityCast(i % 3 === 2 ? "Note" : "Urgent", id))
      if (Exit.isSuccess(exit) && i % 3 !== 2) observed.urgent.add(id)
    }
  })

/** Runs a server instance that consumes until its process ends. */
export const serve = (observed: Observations, options: DgenServer.Options, { priorityCasts } = { priorityCasts: 6 }) =>
  Effect.suspend(() => {
    const instance = ++observed.instances
    return Effect.gen(function*() {
      const journal = yield* Journal.start(makeBehaviour(observed), { tuid: ["Journal"], ...options })
      yield* sendPriorityCasts(observed, journal, instance, priorityCasts)
      return yield* Effect.never
    }).pipe(
      Effect.scoped,
      Effect.retry(retryOnBackendError),
      Effect.provide(Journal.layerActions({
        Applied: (id, { state }) => Effect.sync(() => void observed.actions.push({ instance, id, state }))
      })),
      Effect.provide(makeLockedHandlers(observed)),
      Effect.provide(Tenant.layer(["journal"]))
    )
  })

/** The kinds of message that senders cycle through. */
const kinds = ["append", "record", "pair", "work", "tally", "slow"] as const

/** Runs a sender that sends `count` messages sequentially, of all kinds or of the kind `only`. */
export const send = (observed: Observations, sender: string, count: number, only?: typeof kinds[number]) =>
  Effect.gen(function*() {
    const journal = yield* Journal.client()
    const ordered = observed.acknowledged.get(sender) ?? []
    observed.acknowledged.set(sender, ordered)
    const timeout = "2 minutes"
    for (let i = 0; i < count; i++) {
      const kind = only ?? kinds[(i + sender.charCodeAt(0)) % kinds.length]!
      const id = `${sender}-${i}`
      const ids = kind === "pair" ? [id, `${id}+`] : [id]
      const run: Effect.Effect<number | void, DgenServer.CallError> = kind === "append"
        ? journal.call("Append", id, { timeout })
        : kind === "slow"
        ? journal.call("Slow", id, { timeout })
        : kind === "work"
        ? journal.cast("Work", id)
        : kind === "tally"
        ? journal.cast("Tally", id)
        : journal.castAll(ids.map((each) => ["Record", each]))
      const span = { begin: ++observed.clock, end: Infinity }
      if (kind === "append" || kind === "record" || kind === "pair") {
        for (const each of ids) observed.spans.set(each, span)
      }
      const exit = yield* Effect.exit(run)
      span.end = ++observed.clock
      if (Exit.isFailure(exit)) {
        const error = Exit.findErrorOption(exit)
        const isRejected = Option.isSome(error) && BackendError.isBackendError(error.value) &&
          !error.value.isMaybeCommitted && kind !== "append" && kind !== "slow"
        if (isRejected) { for (const each of ids) observed.rejected.add(each) }
        span.end = Infinity
        continue
      }
      if (typeof exit.value === "number") observed.replies.set(id, exit.value)
      if (kind === "tally") observed.tallies.add(id)
      else if (kind === "work") observed.acknowledged.set(id, [id])
      else ordered.push(...ids)
    }
  }).pipe(Effect.provide(Tenant.layer(["journal"])))

/** Time in milliseconds after which unhandled messages are considered stuck. It is longer than any run. */
const DRAIN_TIMEOUT_MILLIS = 60 * 60_000

/** Waits until a server's queue is empty and unlocked. Returns false on timeout. */
export const awaitDrained = <E>(
  client: { readonly queueLength: Effect.Effect<number, E>; readonly locked: Effect.Effect<boolean, E> }
) =>
  Effect.gen(function*() {
    // Require several quiet polls, because the message of a broken lock is handled again after a delay.
    let quiet = 0
    for (let waited = 0; quiet < 3 && waited < DRAIN_TIMEOUT_MILLIS; waited += 10_000) {
      yield* Effect.sleep("10 seconds")
      const [length, locked] = yield* Effect.all([client.queueLength, client.locked])
      quiet = length === 0 && !locked ? quiet + 1 : 0
    }
    return quiet === 3
  })

const decodeInt32 = (bytes: Uint8Array | undefined): number =>
  bytes === undefined ? 0 : new DataView(bytes.buffer, bytes.byteOffset).getInt32(0, true)

/** Stops the faults, waits until all messages are handled, and returns the final state. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* world.spawn("last server", serve(observed, { lockTimeout: "5 seconds", consumeK: 10 }))
    return yield* Effect.gen(function*() {
      const journal = yield* Journal.client()
      const isDone = yield* awaitDrained(journal)
      const tallies = yield* Tenant.transact(Transaction.getRange(["tally"]))
      return {
        isDone,
        state: (yield* journal.state)! as State,
        applied: decodeInt32(yield* Tenant.transact(Transaction.get(["applied"]))),
        notes: decodeInt32(yield* Tenant.transact(Transaction.get(["notes"]))),
        tallies: new Map(tallies.map(({ key, value }) => [key[1] as string, decodeInt32(value)]))
      }
    }).pipe(Effect.provide(Tenant.layer(["journal"])))
  })

/** Returns the violated invariants. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>,
  died: boolean
): ReadonlyArray<string> => {
  const { state } = final
  const ids = state.entries.map((entry) => entry.id)
  const positions = new Map(ids.map((id, index) => [id, index]))
  const counted = state.entries.filter((entry) => entry.how === "queued").length
  const noted = final.notes + state.entries.filter((entry) => entry.how === "plain").length
  const problems = [
    ...observed.problems,
    ...Check.exactlyOnce({ acknowledged: observed.acknowledged, rejected: observed.rejected }, ids),
    ...Check.exactlyOnce({ acknowledged: new Map([...observed.urgent].map((id) => [id, [id]])) }, state.urgent),
    ...Check.actions(observed.actions.map((action) => action.id), ids, { all: !died }),
    ...checkOrder(observed, ids),
    ...checkActions(observed, state, positions)
  ]
  if (!final.isDone) problems.push("the queue was not drained within an hour")
  for (const [id, reply] of observed.replies) {
    const at = positions.get(id)
    if (at !== undefined && reply !== at + 1) problems.push(`${id} got the reply ${reply} but is at position ${at + 1}`)
  }
  for (const id of observed.tallies) {
    if (!final.tallies.has(id)) problems.push(`${id} was acknowledged but not counted`)
  }
  for (const [id, times] of final.tallies) if (times !== 1) problems.push(`${id} was counted ${times} times`)
  if (final.applied !== counted) {
    problems.push(`the applied counter is ${final.applied}, but there are ${counted} entries`)
  }
  if (state.notes !== noted) problems.push(`the state has ${state.notes} notes, but ${noted} were written`)
  return problems
}

/** Reports messages that were handled before a message whose send had ended before theirs began. */
const checkOrder = (observed: Observations, ids: ReadonlyArray<string>): ReadonlyArray<string> => {
  let latest = { id: "", begin: -1 }
  return ids.flatMap((id) => {
    const span = observed.spans.get(id)
    if (span === undefined) return []
    const problem = span.end < latest.begin ? [`${latest.id} was sent after ${id} but handled before it`] : []
    if (span.begin > latest.begin) latest = { id, begin: span.begin }
    return problem
  })
}

/** Checks that actions run in order, each with the state as of the end of its batch. */
const checkActions = (
  observed: Observations,
  state: State,
  positions: ReadonlyMap<string, number>
): ReadonlyArray<string> => {
  const last = new Map<number, number>()
  const sizeOf = (entries: State["entries"], batch: number) => entries.filter((entry) => entry.batch === batch).length
  return observed.actions.flatMap((action) => {
    const at = positions.get(action.id)
    if (at === undefined) return []
    const problems: Array<string> = []
    if (at < (last.get(action.instance) ?? -1)) {
      problems.push(`the action of ${action.id} ran after that of a later message`)
    }
    last.set(action.instance, at)
    const { batch } = state.entries[at]!
    const seen = batch === 0
      ? action.state.entries.at(-1)?.id === action.id
      : sizeOf(action.state.entries, batch) === sizeOf(state.entries, batch)
    if (!seen) problems.push(`the action of ${action.id} did not see the state as of the end of its batch`)
    return problems
  })
}
