/** A stand-in for a provider of bookings. */
import { Effect, Option } from "effect"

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

  const book = (name: string, key: string, millis: number) =>
    send(key, millis, () => {
      const receipt = `${name} ${log.push(`book ${name}`)}`
      active.add(receipt)
      return receipt
    })

  const find = (key: string) => Effect.sync(() => Option.fromUndefinedOr(receipts.get(key)))

  const cancel = (receipt: string, key: string) =>
    send(key, 40, () => {
      log.push(`cancel ${receipt}`)
      active.delete(receipt)
      return receipt
    })

  return { active, log, book, find, cancel }
})

export type Provider = Effect.Success<typeof makeProvider>
