/**
 * Workload that mixes poison messages with normal ones (rule R12). It checks the outcome and the delivery attempts of
 * each.
 */
import { Effect, Exit, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import * as Check from "../../../src/testing/Check.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { awaitDrained } from "./journal.ts"
import { retryOnBackendError } from "./retry.ts"

const THRESHOLD = 3

const HISTORY_LENGTH = 12

export class Processor extends DgenServer.Service<Processor>()("Processor", {
  history: HISTORY_LENGTH,
  state: Schema.Array(Schema.String),
  messages: {
    Process: DgenServer.cast({ payload: Schema.String }),
    Ask: DgenServer.call({ payload: Schema.String })
  }
}) {}

export interface Observations {
  readonly acknowledged: Map<string, Array<string>>
  readonly poison: Set<string>
  /** The observed delivery attempts of each poison message. */
  readonly attempts: Map<string, Set<number>>
  /** Poison messages that the dead-letter handler saw. */
  readonly letters: Array<string>
  readonly handled: WeakMap<object, number>
  readonly problems: Array<string>
}

export const makeObservations = (): Observations => ({
  acknowledged: new Map(),
  poison: new Set(),
  attempts: new Map(),
  letters: [],
  handled: new WeakMap(),
  problems: []
})

const isPoison = (id: string): boolean => id.startsWith("poison")

const recordAttempt = (observed: Observations) =>
  Effect.fnUntraced(function*(id: string, attempt: number) {
    const transaction = yield* CurrentAttempt
    const before = observed.handled.get(transaction) ?? 0
    observed.handled.set(transaction, before + 1)
    if (attempt > 1 && before > 0) {
      observed.problems.push(`attempt ${attempt} of ${id} ran in a batch after other messages`)
    }
    if (!isPoison(id)) return
    observed.attempts.set(id, (observed.attempts.get(id) ?? new Set()).add(attempt))
    return yield* Effect.die(new Error(`${id} cannot be handled`))
  })

const makeBehaviour = (observed: Observations) =>
  Processor.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Process: (id, state, { attempt }) =>
        Effect.as(recordAttempt(observed)(id, attempt), DgenServer.noReply([...state, id])),
      Ask: (id, state, { attempt }) =>
        Effect.as(recordAttempt(observed)(id, attempt), DgenServer.reply(undefined, [...state, id]))
    }
  })

/** Runs the server until its process ends. */
export const serve = (observed: Observations, consumeK: number) =>
  Effect.gen(function*() {
    yield* Processor.start(makeBehaviour(observed), { tuid: ["Processor"], consumeK, deadLetterThreshold: THRESHOLD })
    return yield* Effect.never
  }).pipe(
    Effect.scoped,
    Effect.retry(retryOnBackendError),
    Effect.provide(Processor.layerDeadLetter(({ attempts, payload }) =>
      Effect.sync(() => {
        observed.letters.push(payload as string)
        if (attempts !== THRESHOLD) observed.problems.push(`${payload} was dead-lettered after ${attempts} attempts`)
      })
    )),
    Effect.provide(Tenant.layer(["processor"]))
  )

/** Runs a sender. Every fourth message is a poison message. */
export const send = (observed: Observations, sender: string, count: number) =>
  Effect.gen(function*() {
    const processor = yield* Processor.client()
    const ordered: Array<string> = []
    observed.acknowledged.set(sender, ordered)
    for (let i = 0; i < count; i++) {
      const id = i % 4 === 1 ? `poison-${sender}-${i}` : `${sender}-${i}`
      const exit = yield* Effect.exit(
        i % 3 === 1 ? processor.call("Ask", id, { timeout: "3 minutes" }) : processor.cast("Process", id)
      )
      if (Exit.isSuccess(exit)) {
        if (!isPoison(id)) ordered.push(id)
        else if (i % 3 === 1) observed.problems.push(`the poison call ${id} got a reply`)
        else observed.poison.add(id)
        continue
      }
      const error: any = exit.cause.reasons.find((reason) => reason._tag === "Fail")?.error
      if (error?._tag !== "DeadLettered") continue
      observed.poison.add(id)
      if (!isPoison(id)) observed.problems.push(`${id} was dead-lettered but is not a poison message`)
    }
  }).pipe(Effect.provide(Tenant.layer(["processor"])))

/** Stops the faults, waits until all messages are handled, and returns the state and the dead letters. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* world.spawn("last server", serve(observed, 5))
    return yield* Effect.gen(function*() {
      const processor = yield* Processor.client()
      const isDone = yield* awaitDrained(processor)
      const letters = (yield* Tenant.transact(DgenQueue.peekDeadLetters(Processor.queue(), { limit: 100 }))).items
      return {
        isDone,
        history: (yield* Tenant.transact(Admin.servers.history("Processor", ["Processor"]))).items.toReversed(),
        state: (yield* processor.state)!,
        letters: letters.map(({ attempts, payload }) => ({ attempts, id: payload as string })),
        count: yield* Tenant.transact(DgenQueue.deadLetterCount(Processor.queue()))
      }
    }).pipe(Effect.provide(Tenant.layer(["processor"])))
  })

/** Returns the violated invariants. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>,
  died: boolean
): ReadonlyArray<string> => {
  const problems = [...observed.problems, ...Check.exactlyOnce({ acknowledged: observed.acknowledged }, final.state)]
  if (!final.isDone) problems.push("the queue was not drained within an hour")
  const dead = final.letters.map((letter) => letter.id)
  for (
    const problem of Check.exactlyOnce({ acknowledged: new Map([...observed.poison].map((id) => [id, [id]])) }, dead)
  ) {
    problems.push(`dead letters: ${problem}`)
  }
  for (const problem of Check.actions(observed.letters, dead, { all: !died })) problems.push(`dead letters: ${problem}`)
  const recorded = final.history.map(({ payload }) => payload._tag === "Shown" ? String(payload.value) : "")
  const isTail = (part: ReadonlyArray<string>, all: ReadonlyArray<string>) =>
    part.join() === all.slice(all.length - part.length).join()
  if (
    recorded.length !== Math.min(HISTORY_LENGTH, final.state.length + dead.length) ||
    !isTail(recorded.filter((id) => !isPoison(id)), final.state) || !isTail(recorded.filter(isPoison), dead)
  ) problems.push(`the history does not list the last messages: ${recorded.join()}`)
  if (final.count !== dead.length) {
    problems.push(`there are ${dead.length} dead letters, but the counter is ${final.count}`)
  }
  for (const { attempts, id } of final.letters) {
    if (!isPoison(id)) problems.push(`${id} is in the dead letters but is not a poison message`)
    const seen = [...observed.attempts.get(id) ?? []].sort((a, b) => a - b)
    if (attempts !== THRESHOLD || seen.join() !== "1,2,3") {
      problems.push(`${id} was dead-lettered after ${attempts} attempts; the observed attempts were ${seen.join()}`)
    }
  }
  return problems
}
