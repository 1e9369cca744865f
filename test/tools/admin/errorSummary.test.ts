import { assert, it } from "@effect/vitest"
import { Cause, Effect } from "effect"
import { Jobs } from "effect-dgen"
import { formatCause } from "../../../src/internal/base/diagnostics/formatError.ts"
import { summarizeError } from "../../../src/internal/tools/admin/display/errorSummary.ts"

const summarize = (effect: Effect.Effect<unknown, unknown>) =>
  Effect.map(Effect.flip(Effect.sandbox(effect)), (cause) => summarizeError(formatCause(cause)))

it("the line of an error without Effect's wrapper is its first line, unchanged", () => {
  const line = "TypeError: Cannot read properties of undefined (reading 'id')"
  assert.strictEqual(summarizeError(`${line}\n    at handler\nCaused by: Error: other`), line)
})

it.effect("the line of an error has the causes in the place of Effect's wrapper", () =>
  Effect.gen(function*() {
    const error = new TypeError("fetch failed", { cause: new Error("ECONNREFUSED $&") })
    const expected = "TypeError: fetch failed, caused by Error: ECONNREFUSED $&"
    assert.strictEqual(yield* summarize(Effect.tryPromise(() => Promise.reject(error))), expected)
    assert.strictEqual(yield* summarize(Effect.try(() => BigInt("x"))), "SyntaxError: Cannot convert x to a BigInt")
    const rejected = Effect.tryPromise(() => Promise.reject(new Error("disk full")))
    const permanent = Effect.mapError(rejected, (cause) => new Jobs.PermanentFailure({ cause }))
    assert.match(yield* summarize(permanent), /not retried: Error: disk full$/)
    const { message } = yield* Effect.flip(rejected)
    assert.strictEqual(summarizeError(`${message}: disk full`), "disk full")
    assert.strictEqual(summarizeError(`UnknownError: ${message}\nCaused by: Error: disk full`), "Error: disk full")
    assert.strictEqual(yield* summarize(Effect.fail(error)), "TypeError: fetch failed")
    assert.strictEqual(yield* summarize(Effect.fail(new Cause.UnknownError(error, "no mail"))), "UnknownError: no mail")
  }))
