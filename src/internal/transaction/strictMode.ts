/**
 * Strict mode runs every transaction body twice on the same snapshot and compares the writes. A pure body writes the
 * same mutations both times. A body that reads external state, or keeps state between runs, usually does not.
 *
 * The first run is a dry run: its writes, replies and log lines are discarded.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Schema from "effect/Schema"
import type { DriverTransaction, Mutation } from "../../Backend.ts"
import * as Tuple from "../../Tuple.ts"
import { Attempt } from "./attempt.ts"
import { provideAttempt, type Transaction } from "./service.ts"

/** Whether strict mode is enabled. It is intended for tests only. */
export const StrictMode = Context.Reference<boolean>("effect-dgen/StrictMode", { defaultValue: () => false })

/**
 * The defect raised when a transaction body writes different mutations in two runs on the same snapshot. `first` and
 * `second` list the mutations that differ.
 *
 * @since 0.1.0
 * @category errors
 */
export class ImpureTransaction extends Schema.TaggedError<ImpureTransaction>("effect-dgen/testing/ImpureTransaction")(
  "ImpureTransaction",
  { first: Schema.Array(Schema.String), second: Schema.Array(Schema.String) }
) {
  override get message(): string {
    return "a transaction body wrote different data in two runs on the same snapshot. It must be deterministic and use only " +
      `Transaction operations.\nFirst run:\n  ${this.first.join("\n  ")}\nSecond run:\n  ${this.second.join("\n  ")}`
  }
}

/**
 * The defect raised when a handler, an action or a locked handler (named by `handler`) mutates a server's state in place.
 * The change would be lost, because an object with the same identity is assumed to be unchanged.
 *
 * @since 0.1.0
 * @category errors
 */
export class StateChanged extends Schema.TaggedError<StateChanged>("effect-dgen/testing/StateChanged")("StateChanged", {
  server: Schema.String,
  tuid: Schema.String,
  handler: Schema.String,
  problem: Schema.String
}) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the state passed to ${this.handler} was mutated in place (${this.problem}). The change ` +
      "would be lost. Return a new state instead, such as { ...state, count }"
  }
}

/** Runs `body` without committing and returns its formatted writes, or `undefined` if it failed. */
export const dryRun = <A, E>(
  driver: DriverTransaction,
  options: ConstructorParameters<typeof Attempt>[1],
  body: Effect.Effect<A, E, Transaction>
): Effect.Effect<ReadonlyArray<string> | undefined> => {
  const tx = new Attempt(driver, options)
  return Effect.map(
    Effect.exit(provideAttempt(body, tx)),
    (exit) => Exit.isSuccess(exit) ? formatWrites(tx) : undefined
  )
}

/** Returns the formatted writes of an attempt, or `undefined` if the attempt has failed. */
export const formatWrites = (tx: Attempt): ReadonlyArray<string> | undefined =>
  tx.failure === undefined
    ? tx.toCommitRequest().mutations.map((mutation) => formatMutation(tx.prefix, mutation))
    : undefined

/**
 * Returns an error if the two runs wrote different mutations. Returns `undefined` if they match or either run failed.
 */
export const compareWrites = (
  first: ReadonlyArray<string> | undefined,
  second: ReadonlyArray<string> | undefined
): ImpureTransaction | undefined => {
  if (first === undefined || second === undefined) return undefined
  const [firstSet, secondSet] = [new Set(first), new Set(second)]
  const [onlyFirst, onlySecond] = [
    first.filter((line) => !secondSet.has(line)),
    second.filter((line) => !firstSet.has(line))
  ]
  return onlyFirst.length + onlySecond.length > 0
    ? new ImpureTransaction({ first: onlyFirst, second: onlySecond })
    : undefined
}

const formatMutation = (prefix: Uint8Array, mutation: Mutation): string => {
  if (mutation.op === "clearRange") {
    return `clearRange ${formatKey(prefix, mutation.begin)} ${formatKey(prefix, mutation.end)}`
  }
  const value = mutation.op === "clear" ? undefined : mutation.op === "add" ? mutation.operand : mutation.value
  return `${mutation.op} ${formatKey(prefix, mutation.key)}${value === undefined ? "" : ` = ${formatBytes(value)}`}`
}

const formatKey = (prefix: Uint8Array, key: Uint8Array): string => {
  try {
    return Tuple.unpack(key, prefix.length).map(String).join(" / ")
  } catch {
    return formatBytes(key)
  }
}

const formatBytes = (bytes: Uint8Array): string => JSON.stringify(Buffer.from(bytes).toString("latin1"))
