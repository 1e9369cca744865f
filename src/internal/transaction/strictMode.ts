/**
 * Strict mode: every body runs twice on one snapshot, and what it wrote is compared. A body that computes gives the same
 * both times; one that looks at the world, or keeps something between its runs, mostly does not.
 *
 * The first run is a rehearsal: nothing of it is written, answered, or logged.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Schema from "effect/Schema"
import type { DriverTransaction, Mutation } from "../../Backend.ts"
import * as Tuple from "../../Tuple.ts"
import { Attempt } from "./attempt.ts"
import { CurrentAttempt, type Transaction } from "./service.ts"

/** Whether bodies run twice; only tests turn it on. */
export const StrictMode = Context.Reference<boolean>("effect-dgen/StrictMode", { defaultValue: () => false })

/**
 * The defect of a transaction body that wrote something else when it ran again on the same snapshot: `first` and `second`
 * say what, key by key.
 *
 * @since 0.1.0
 * @category errors
 */
export class ImpureTransaction extends Schema.TaggedError<ImpureTransaction>("effect-dgen/testing/ImpureTransaction")(
  "ImpureTransaction",
  { first: Schema.Array(Schema.String), second: Schema.Array(Schema.String) }
) {
  override get message(): string {
    return "a transaction body wrote something else when it ran again on the same snapshot. It must only compute and use " +
      `the operations of Transaction.\nFirst:\n  ${this.first.join("\n  ")}\nThen:\n  ${this.second.join("\n  ")}`
  }
}

/**
 * The defect of a handler, an action or a locked handler (`what`) of a server whose state was changed in place: the change
 * would be lost, since the same object is taken to be unchanged.
 *
 * @since 0.1.0
 * @category errors
 */
export class StateChanged extends Schema.TaggedError<StateChanged>("effect-dgen/testing/StateChanged")("StateChanged", {
  server: Schema.String,
  tuid: Schema.String,
  what: Schema.String,
  problem: Schema.String
}) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the state that ${this.what} got was changed in place (${this.problem}). The change ` +
      "would be lost: return a new state, such as { ...state, count }"
  }
}

/** What a rehearsal wrote; `undefined` where it did not come to an end that counts. */
export const dryRun = <A, E>(
  driver: DriverTransaction,
  options: ConstructorParameters<typeof Attempt>[1],
  body: Effect.Effect<A, E, Transaction>
): Effect.Effect<ReadonlyArray<string> | undefined> => {
  const tx = new Attempt(driver, options)
  return Effect.map(
    Effect.exit(Effect.provideService(body, CurrentAttempt, tx)),
    (exit) => Exit.isSuccess(exit) ? formatWrites(tx) : undefined
  )
}

/** What a run wrote that counts; `undefined` when it does not. */
export const formatWrites = (tx: Attempt): ReadonlyArray<string> | undefined =>
  tx.failure === undefined
    ? tx.toCommitRequest().mutations.map((mutation) => formatMutation(tx.prefix, mutation))
    : undefined

/** What is wrong between a rehearsal and the run that counts. */
export const compareWrites = (
  first: ReadonlyArray<string> | undefined,
  second: ReadonlyArray<string> | undefined
): ImpureTransaction | undefined => {
  if (first === undefined || second === undefined) return undefined
  const [firstSet, secondSet] = [new Set(first), new Set(second)]
  const [onlyFirst, onlySecond] = [first.filter((line) => !secondSet.has(line)), second.filter((line) => !firstSet.has(line))]
  return onlyFirst.length + onlySecond.length > 0 ? new ImpureTransaction({ first: onlyFirst, second: onlySecond }) : undefined
}

/** A mutation for people to read. */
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
