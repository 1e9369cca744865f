/** Tests that any thrown value can be converted to printable text and to a cause that is safe to log. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Data, Effect, Logger, Redactable, Redacted, Schema } from "effect"
import {
  formatCause,
  formatThrown,
  formatThrownMessage,
  sanitizeCause
} from "../../../src/internal/base/diagnostics/formatError.ts"
import { formatValue } from "../../../src/internal/base/diagnostics/formatValue.ts"
import { sanitizeText } from "../../../src/internal/base/diagnostics/sanitize.ts"
import { hostileValues, isPresentable } from "../../support/hostileValues.ts"

describe("formatting of thrown values", () => {
  it("the name of a span, such as that of an activity, reaches a logger without terminal escapes", () => {
    const name = "scan a\u001b[2J.pdf"
    const failing = Effect.die(new Error("failed")).pipe(Effect.withSpan("inner"), Effect.withSpan(name))
    const text = Cause.pretty(sanitizeCause(Effect.runSync(Effect.flip(Effect.sandbox(failing)))))
    assert.include(text, "at scan a\\u001b[2J.pdf")
    assert.notInclude(text, "\u001b")
  })

  for (const [name, make] of Object.entries(hostileValues)) {
    it(`a thrown value is formatted as printable text: ${name}`, () => {
      for (
        const text of [
          formatThrown(make()),
          formatThrownMessage(make()),
          formatValue(make()),
          formatCause(Cause.die(make())),
          formatCause(Cause.fail(make())),
          formatCause(Cause.die(new Error("outer", { cause: make() }))),
          formatCause(Cause.die(new AggregateError([make()], "outer")))
        ]
      ) {
        assert.isTrue(isPresentable(text), JSON.stringify(text).slice(0, 200))
      }
    })
    it.effect(`a sanitized cause is accepted by every logger: ${name}`, () => {
      const texts: Array<string> = []
      const formats = [Logger.formatJson, Logger.formatLogFmt, Logger.formatSimple]
      const loggers = formats.map((format) => Logger.map(format, (text: string) => void texts.push(text)))
      const customLogger = Logger.make(({ cause }) =>
        void texts.push(JSON.stringify(cause), String(cause), Cause.pretty(cause))
      )
      return Effect.logError("it crashed", sanitizeCause(Cause.die(make()))).pipe(
        Effect.provide(Logger.layer([...loggers, customLogger])),
        Effect.map(() => assert.strictEqual(texts.length, 6))
      )
    })
  }
  it("a formatted error keeps its name, message, stack, fields and causes", () => {
    class Overdrawn extends Error {
      override readonly name = "Overdrawn"
      readonly _tag = "Overdrawn"
      readonly code = 42
    }
    const error = new Overdrawn("no money", { cause: new Error("the bank is closed") })
    const text = formatCause(Cause.die(error))
    assert.include(text, "Overdrawn: no money\n")
    assert.include(text, "[cause]: Error: the bank is closed")
    assert.include(text, "formatError.test.ts")
    const sanitized: any = Cause.squash(sanitizeCause(Cause.die(error)))
    assert.deepInclude({ ...sanitized }, { _tag: "Overdrawn", code: 42 })
    assert.strictEqual(formatThrownMessage(error), "no money")
  })
  it("a formatted AggregateError includes all its errors", () => {
    const text = formatCause(Cause.die(new AggregateError([new Error("left"), "right"], "both")))
    for (const part of ["both", "Error: left", "right"]) assert.include(text, part)
  })
  it("an interruption is formatted and sanitized as an interruption", () => {
    assert.include(formatCause(Cause.interrupt(1)), "interrupted")
    assert.isTrue(Cause.hasInterruptsOnly(sanitizeCause(Cause.interrupt(1))))
  })
  it("the password field of an error is not printed, wherever the error is", () => {
    class LoginFailed extends Data.TaggedError("LoginFailed")<{ message: string; password: string }> {}
    const fields = { message: "login failed", password: "hunter2" }
    for (const error of [Object.assign(new Error(), fields), new LoginFailed(fields)]) {
      for (const value of [error, { error }, [error], new Error("outer", { cause: error })]) {
        const cause = Cause.die(value)
        const texts = [formatValue(value), formatThrown(value), formatCause(cause), Cause.pretty(sanitizeCause(cause))]
        assert.include(texts.join(), "login failed")
        assert.notInclude(texts.join(), "hunter2")
      }
    }
  })
  it("formatting hides Redacted values", () => {
    for (const value of [Redacted.make("4111"), { card: Redacted.make("4111") }, [Redacted.make("4111")]]) {
      assert.notInclude(formatValue(value), "4111")
      assert.notInclude(formatThrown(value), "4111")
      assert.notInclude(formatThrown(new Error("failed", { cause: value })), "4111")
    }
  })
})

describe("errors without a message", () => {
  class Rejected extends Data.TaggedError("Rejected")<Record<string, unknown>> {}
  class Declared extends Schema.TaggedError<Declared>()("Rejected", { status: Schema.Int }) {}
  const firstLines = (error: unknown) =>
    [
      formatThrown(error),
      formatThrownMessage(error),
      formatCause(Cause.fail(error)),
      formatThrownMessage(Cause.squash(sanitizeCause(Cause.die(error))))
    ].map((text) => text.split("\n    at ")[0]!)
  const hidden = { request: { token: "4111" }, cards: ["4111"], card: Redacted.make("4111") }
  const redactable = Object.assign(new Rejected({ card: "4111" }), {
    [Redactable.symbolRedactable]: () => ({ status: 503 })
  })
  it.each<[string, unknown, string]>([
    ["a schema's class", new Declared({ status: 503 }), "Rejected: { status: 503 }"],
    ["nested objects", new Rejected({ ...hidden, status: 503 }), "Rejected: { status: 503 }"],
    ["a plain object", { _tag: "Rejected", ...hidden, status: 503 }, "Rejected: { status: 503 }"],
    ["a Redactable", redactable, "Rejected: { status: 503 }"],
    ["an absent message", new Rejected({ message: undefined, ok: false }), "Rejected: { ok: false }"],
    ["a field called name", new Rejected({ name: "ada" }), `Rejected: { name: "ada" }`],
    ["control characters", new Rejected({ body: "\n\u001b\u202e" }), `Rejected: { body: "\\n\\u001b\\u202e" }`],
    ["no fields", new Rejected({}), "Rejected"]
  ])("a tagged error shows its tag and its own primitive fields: %s", (_, error, text) => {
    assert.deepStrictEqual(firstLines(error), [text, text, text, text])
  })
  it("an error without a tag shows its name and its own primitive fields", () => {
    class Untagged extends Data.Error<Record<string, unknown>> {}
    const fields = { ...hidden, status: 503 }
    for (const text of [new Untagged(fields), Object.assign(new Error(), fields)].flatMap(firstLines)) {
      assert.strictEqual(text, "Error: { status: 503 }")
    }
  })
  it("the fields of a tagged error are bounded in length and number", () => {
    const others = Object.fromEntries(Array.from({ length: 500 }, (_, i) => [`f${i}`, "x".repeat(5_000)]))
    for (const text of firstLines(new Rejected({ body: "x".repeat(100_000), status: 503, ...others }))) {
      assert.include(text, "status: 503")
      assert.isBelow(text.length, 1_200)
    }
  })
  it("a tagged error with a message shows no fields", () => {
    assert.notInclude(firstLines(new Rejected({ message: "refused", card: "4111" })).join(), "4111")
  })
})

describe("sanitizeText", () => {
  it("sanitizeText truncates to the limit without splitting a character", () => {
    for (const limit of [1, 2, 3, 10, 11]) {
      const text = sanitizeText("😀".repeat(20), limit)
      assert.isAtMost(text.length, limit)
      assert.isTrue(text.isWellFormed())
    }
    assert.strictEqual(sanitizeText("short", 5), "short")
  })
  it("sanitizeText escapes control characters and keeps tabs and line breaks", () => {
    assert.strictEqual(sanitizeText("a\tb\nc\r\nd\0"), "a\tb\nc\nd\\u0000")
  })
})
