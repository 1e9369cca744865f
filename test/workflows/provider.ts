/** A stand-in for a provider of bookings, and the activities that use it. */
import { Effect, Option, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity } from "effect/workflow"

export const TIMEOUT_MILLIS = 500

/**
 * The provider applies a request after a delay, even if its sender is gone, and answers after the same delay again. It
 * applies each key once. `active` has the bookings that are not cancelled, and `log` every change.
 */
export const makeProvider = Effect.map(Effect.scope, (scope) => {
  const receipts = new Map<string, string>()
  const active = new Set<string>()
  const log: Array<string> = []

  const send = (key: string, millis: number, apply: () => string) =>
    Effect.sync(() => void (receipts.has(key) || receipts.set(key, apply()))).pipe(
      Effect.delay(millis),
      Effect.forkIn(scope),
      Effect.andThen(Effect.sleep(2 * millis)),
      Effect.map(() => receipts.get(key)!)
    )

  /** The answers to the first `lostAnswers` attempts never arrive. */
  const book = (name: string, { lostAnswers = 0, millis = 40 } = {}) =>
    Activity.make({
      name,
      success: Schema.String,
      error: Schema.String,
      execute: Effect.gen(function*() {
        const receipt = yield* send(yield* DgenWorkflow.idempotencyKey(name), millis, () => {
          const receipt = `${name} ${log.push(`book ${name}`)}`
          active.add(receipt)
          return receipt
        })
        return (yield* Activity.CurrentAttempt) <= lostAnswers ? yield* Effect.never : receipt
      }).pipe(Effect.timeoutOrElse({ duration: TIMEOUT_MILLIS, orElse: () => Effect.fail("timed out") }))
    })

  const cancel = (name: string) => (receipt: Option.Option<string>) =>
    Activity.make({
      name: `cancel ${name}`,
      execute: Effect.gen(function*() {
        const found = Option.isSome(receipt) ? receipt.value : receipts.get(yield* DgenWorkflow.idempotencyKey(name))
        if (found === undefined) return
        yield* send(yield* DgenWorkflow.idempotencyKey(`cancel ${name}`), 40, () => {
          log.push(`cancel ${name}`)
          active.delete(found)
          return found
        })
      })
    })

  return { active, log, book, cancel }
})

export type Provider = Effect.Success<typeof makeProvider>
