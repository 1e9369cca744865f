/**
 * Strict mode runs a transaction body twice on the same snapshot and compares the writes. A pure body writes the
 * same mutations both times. A body that reads external state, or keeps state between runs, usually does not.
 *
 * The first run is a dry run: its writes, replies and log lines are discarded.
 *
 * Only transactions that can run the application's code are checked (`runsUserCode` in `retries/transactionState.ts`). The library's
 * other transactions may depend on the state of the process, as a claim of jobs does on the claims in progress.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Schema from "effect/Schema"
import type { Mutation } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { Attempt } from "../attempt/attempt.ts"
import { provideAttempt, type Transaction } from "../attempt/service.ts"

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
      "Transaction operations. Replace Date.now() with DateTime.now, and Math.random() with Random.\n" +
      `First run:\n  ${this.first.join("\n  ")}\nSecond run:\n  ${this.second.join("\n  ")}`
  }
}

const RECORDING = Symbol.for("effect-dgen/transaction/strictMode")

/** What the two runs of a body share. */
interface Recording {
  readonly dryRun: Attempt
  readonly traces: Array<unknown>
  isExempt: boolean
}

/**
 * Tells strict mode not to compare the two runs. The library calls it where its writes depend on the state of the
 * process, which can change between the runs.
 */
export const exemptFromComparison = (tx: Attempt): void => {
  const recording = tx.getLocal<Recording>(RECORDING)
  if (recording !== undefined) recording.isExempt = true
}

/**
 * Returns the trace data to store, such as span ids or a measured duration. It differs between the runs, so the second
 * run gets that of the dry run.
 */
export const traceToStore = <A>(tx: Attempt, trace: A): A => {
  const recording = tx.getLocal<Recording>(RECORDING)
  if (recording === undefined) return trace
  if (recording.dryRun !== tx) return recording.traces.length > 0 ? recording.traces.shift() as A : trace
  recording.traces.push(trace)
  return trace
}

/** Returns whether an attempt is one of the two runs of strict mode. */
export const isRunTwice = (tx: Attempt): boolean => tx.getLocal(RECORDING) !== undefined

/** Runs `body` as a dry run and then in `tx`. Dies if both runs succeed and their writes differ. */
export const runTwiceAndCompare = Effect.fnUntraced(
  function*<A, E>(tx: Attempt, body: Effect.Effect<A, E, Transaction>) {
    const dryRun = new Attempt(tx.driver, tx)
    const recording: Recording = { dryRun, traces: [], isExempt: false }
    for (const attempt of [dryRun, tx]) attempt.setLocal(RECORDING, recording)
    const endDryRun = Effect.sync(() => dryRun.onEnd.splice(0).forEach((hook) => hook()))
    const dryExit = yield* Effect.exit(Effect.ensuring(provideAttempt(body, dryRun), endDryRun))
    const value = yield* provideAttempt(body, tx)
    if (Exit.isFailure(dryExit) || recording.isExempt) return value
    const dryWrites = formatWrites(dryRun)
    const writes = formatWrites(tx)
    if (dryWrites === undefined || writes === undefined) return value
    const first = without(dryWrites, writes)
    const second = without(writes, dryWrites)
    if (first.length === 0 && second.length === 0) return value
    return yield* Effect.die(new ImpureTransaction({ first, second }))
  }
)

const without = (lines: ReadonlyArray<string>, others: ReadonlyArray<string>): ReadonlyArray<string> => {
  const excluded = new Set(others)
  return lines.filter((line) => !excluded.has(line))
}

/** Returns the formatted writes of an attempt, including the buffered ones, or `undefined` if the attempt has failed. */
const formatWrites = (tx: Attempt): ReadonlyArray<string> | undefined => {
  while (tx.failure === undefined && tx.beforeCommit.length > 0) {
    const hook = tx.beforeCommit.shift()!
    hook()
  }
  return tx.failure === undefined
    ? tx.toCommitRequest().mutations.map((mutation) => formatMutation(tx.prefix, mutation))
    : undefined
}

const formatMutation = (prefix: Uint8Array, mutation: Mutation): string => {
  if (mutation.op === "clearRange") {
    return `clearRange ${formatKey(prefix, mutation.begin)} ${formatKey(prefix, mutation.end)}`
  }
  const key = formatKey(prefix, mutation.key)
  if (mutation.op === "clear") return `clear ${key}`
  const value = mutation.op === "add" ? mutation.operand : mutation.value
  return `${mutation.op} ${key} = ${quoteBytes(value)}`
}

const formatKey = (prefix: Uint8Array, key: Uint8Array): string =>
  tryOr(() => Tuple.unpack(key, prefix.length).map(String).join(" / "), undefined) ?? quoteBytes(key)

const quoteBytes = (bytes: Uint8Array): string => JSON.stringify(Buffer.from(bytes).toString("latin1"))
