/**
 * The wrapper with which a handler says that its value is the job's new data. Without it, a provider's response that
 * happens to match the job's schema could not be told from a result.
 */
import * as Predicate from "effect/Predicate"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"

/** A symbol, so that no parsed response can have it. */
const FinalDataKey: unique symbol = Symbol.for("effect-dgen/jobs/finalData")

/**
 * A handler's result that replaces the job's data. Create it with `Jobs.finalData`. `Hint` appears in the compiler's
 * error message when a handler returns another value.
 *
 * @since 0.1.0
 * @category models
 */
export interface FinalData<out A, out Hint = "return nothing (Effect.asVoid), or Jobs.finalData(data)"> {
  readonly [FinalDataKey]: Hint | true
  readonly data: A
}

/**
 * Wraps the value that a handler returns, so that it replaces the job's data as the job finishes. `awaitEnd`, the job's
 * continuation and its dependents then receive that data.
 *
 * If the data does not match the job's schema, exceeds 4 MB or is too large for the store, the job is dead with that
 * reason. It keeps its earlier data, and is not retried.
 *
 * **Example** (Storing the result of a job)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { Jobs, Tenant } from "effect-dgen"
 * import { DgenTest } from "effect-dgen/testing"
 *
 * const Counts = Jobs.make("counts", {
 *   data: Schema.Struct({ text: Schema.String, words: Schema.optional(Schema.Int) })
 * })
 * const Worker = Counts.layerWorker(({ data }) =>
 *   Effect.succeed(Jobs.finalData({ ...data, words: data.text.split(" ").length }))
 * )
 *
 * const program = Effect.gen(function*() {
 *   yield* Tenant.transact(Counts.add(1, { text: "once upon a time" }))
 *   return (yield* Counts.awaitEnd(1)).data
 * })
 *
 * await Effect.runPromise(Effect.provide(program, Layer.provideMerge(Worker, DgenTest.layer())))
 * // => { text: "once upon a time", words: 4 }
 * ```
 *
 * @since 0.1.0
 * @category constructors
 */
export const finalData = <const A>(data: A): FinalData<A> => ({ [FinalDataKey]: true, data })

export const isFinalData = (value: unknown): value is FinalData<unknown> =>
  tryOr(() => Predicate.hasProperty(value, FinalDataKey), false)
