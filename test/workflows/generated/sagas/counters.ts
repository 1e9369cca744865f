/** Counters in the store, which say how often a transaction has committed. They also outlive the `kill` of a server. */
import { Effect } from "effect"
import { Transaction } from "effect-dgen"

/** The key of the counter of the transaction `name`. */
export const counterOf = (execution: string, name: string) => `${execution} ${name}`

export const readCounter = (key: string) => Effect.map(Transaction.get([key]), (bytes) => bytes?.[0] ?? 0)

export const increment = (key: string) =>
  Effect.flatMap(readCounter(key), (count) => Transaction.set([key], Uint8Array.of(count + 1)))
