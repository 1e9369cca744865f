/** Unusual values that application code can throw. Each entry is a factory, because reading a value can change it. */
import { Cause, Schema } from "effect"

const withThrowingGetter = (key: string, value: unknown = new Error("plain")): unknown =>
  Object.defineProperty(value, key, {
    enumerable: true,
    configurable: true,
    get() {
      throw new Error(`${key} was read`)
    }
  })

const revokedProxy = () => {
  const { proxy, revoke } = Proxy.revocable({}, {})
  revoke()
  return proxy
}

/** Returns a proxy whose traps all throw. */
const throwingProxy = () =>
  new Proxy(
    {},
    new Proxy(
      {},
      {
        get: () => () => {
          throw new Error("touched")
        }
      }
    )
  )

const cyclicError = () => {
  const error = new Error("round")
  return Object.assign(error, { cause: error, self: { error } })
}

/** An error with an infinite chain of causes. */
class EndlessCauseError extends Error {
  override get cause(): unknown {
    return new EndlessCauseError("again")
  }
}

const schemaError = () => {
  try {
    Schema.decodeUnknownSync(Schema.Struct({ a: Schema.Int }))(withThrowingGetter("a", {}))
  } catch (error) {
    return error
  }
  return new Error("the schema accepted the value")
}

/** Returns an error whose `message` getter throws another error whose `message` getter throws. */
const nestedThrowingGetter = () =>
  Object.defineProperty(new Error("plain"), "message", {
    get() {
      throw withThrowingGetter("message")
    }
  })

export const hostileValues: Readonly<Record<string, () => unknown>> = {
  "an error whose message throws": () => withThrowingGetter("message"),
  "an error whose stack throws": () => withThrowingGetter("stack"),
  "an error whose name throws": () => withThrowingGetter("name"),
  "an error whose cause throws": () => withThrowingGetter("cause"),
  "an error whose toString throws": () => withThrowingGetter("toString"),
  "an error whose toJSON throws": () => withThrowingGetter("toJSON"),
  "an error with a field that throws": () => withThrowingGetter("detail"),
  "an object that cannot be converted to a string": () =>
    withThrowingGetter(Symbol.toPrimitive as never, withThrowingGetter("toString", {})),
  "an error whose message throws another hostile error": nestedThrowingGetter,
  "an error whose message, stack and name are not strings": () =>
    Object.assign(new Error("plain"), { message: { a: 1n }, stack: 7, name: Symbol("name") }),
  "a revoked proxy": revokedProxy,
  "a proxy whose traps all throw": throwingProxy,
  "an error that is its own cause": cyclicError,
  "an infinite chain of causes": () => new EndlessCauseError("first"),
  "a bigint": () => 7n,
  "a symbol": () => Symbol("thrown"),
  "undefined": () => undefined,
  "null": () => null,
  "a function": () => () => 7,
  "an error with a lone surrogate": () => new Error("😀".slice(0, 1)),
  "a string with a lone surrogate": () => "😀".slice(1),
  "an error with control characters": () => new Error("zero \0 and \u001b[31mred"),
  "an error with a message of several megabytes": () => new Error("😀".repeat(2_000_000)),
  "an object with megabytes of nested data": () => ({
    many: Array.from({ length: 100_000 }, (_, i) => ({ text: "x".repeat(100), i }))
  }),
  "an error with bigint fields": () => Object.assign(new Error("plain"), { total: 1n, deep: { total: 2n } }),
  "an infinite iterable": () => ({
    *[Symbol.iterator]() {
      for (;;) yield 1
    }
  }),
  "an object without a prototype": () => Object.create(null),
  "a Cause that contains a hostile error": () => Cause.fail(withThrowingGetter("message")),
  "an AggregateError of hostile errors": () =>
    new AggregateError([withThrowingGetter("message"), revokedProxy(), "half \ud800"], "several"),
  "an AggregateError whose errors getter throws": () => withThrowingGetter("errors", new AggregateError([], "several")),
  "a schema error": schemaError
}

export const hostileNames = Object.keys(hostileValues)

/** Returns whether a value is a string that is safe to store, print and log. */
export const isPresentable = (text: unknown): text is string =>
  typeof text === "string" && text.length > 0 && text.length <= 10_000 && text.isWellFormed() &&
  // oxlint-disable-next-line no-control-regex
  !/[\u0000-\u0008\u000b-\u001f\u007f-\u009f]/.test(text)
