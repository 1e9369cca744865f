/** Tests that any thrown value can be converted to printable text and to a cause that is safe to log. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Logger, Redacted } from "effect"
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
  it("formatting hides Redacted values", () => {
    for (const value of [Redacted.make("4111"), { card: Redacted.make("4111") }, [Redacted.make("4111")]]) {
      assert.notInclude(formatValue(value), "4111")
      assert.notInclude(formatThrown(value), "4111")
      assert.notInclude(formatThrown(new Error("failed", { cause: value })), "4111")
    }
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
