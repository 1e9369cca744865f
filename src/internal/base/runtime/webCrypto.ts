/**
 * Web Crypto that hashes on the current thread. Effect hashes the id of a workflow execution with `subtle.digest`, which
 * runs in Node's thread pool in real time. Each start would wait for that pool, and virtual time would move on without it.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import { WebCrypto } from "effect/crypto/WebCrypto"
import * as Effect from "effect/Effect"
import { hash } from "node:crypto"
import { getTestTime } from "./testTime.ts"

type Crypto = typeof globalThis.crypto

/** Copies the members of `target`. Its methods stay bound to it, which Web Crypto requires. */
const copyOf = <A extends object>(target: A): A => {
  const copy = {} as A
  for (const name in target) {
    const member = target[name]
    copy[name] = typeof member === "function" ? member.bind(target) : member
  }
  return copy
}

/** Returns a Web Crypto whose digests complete in a task that `schedule` runs. */
export const makeWebCrypto = (schedule: (task: () => void) => void): Crypto => {
  const digest: Crypto["subtle"]["digest"] = (algorithm, data) =>
    // @effect-diagnostics-next-line newPromise:off
    new Promise((resolve) => {
      const name = typeof algorithm === "string" ? algorithm : algorithm.name
      const bytes = ArrayBuffer.isView(data)
        ? new Uint8Array(data.buffer, data.byteOffset, data.byteLength)
        : new Uint8Array(data)
      const { buffer } = new Uint8Array(hash(name.replace("-", ""), bytes, "buffer"))
      schedule(() => resolve(buffer))
    })
  return { ...copyOf(globalThis.crypto), subtle: { ...copyOf(globalThis.crypto.subtle), digest } }
}

/** The longest input whose digest costs less than handing it to another thread. */
const MAX_INLINE_BYTES = 4_096

/** Hashes short inputs such as ids at once, and leaves the others to the thread pool. */
const makeShortInputCrypto = (): Crypto => {
  const inline = makeWebCrypto((task) => task())
  const digest: Crypto["subtle"]["digest"] = (algorithm, data) => {
    const isShort = algorithm === "SHA-256" && ArrayBuffer.isView(data) && data.byteLength <= MAX_INLINE_BYTES
    return (isShort ? inline : globalThis.crypto).subtle.digest(algorithm, data)
  }
  return { ...inline, subtle: { ...inline.subtle, digest } }
}

/** Replaces the default Web Crypto. Under a `TestClock`, all digests complete before the time can move. */
export const inlineCrypto: Effect.Effect<Context.Context<never>> = Effect.withFiber((fiber) => {
  if (fiber.getRef(WebCrypto) !== globalThis.crypto) return Effect.succeed(Context.empty())
  const isTestClock = getTestTime(fiber.getRef(Clock.Clock)) !== undefined
  const crypto = isTestClock ? makeWebCrypto((task) => task()) : makeShortInputCrypto()
  return Effect.succeed(Context.add(Context.empty(), WebCrypto, crypto))
})
