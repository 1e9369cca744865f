/**
 * Tells a fiber's listener that the fiber draws a random id or random bytes from the platform. Node has no hook for that,
 * so the functions of `node:crypto` and of the global `crypto` are wrapped (decision 83).
 *
 * Owner: the process. The wrappers stay once they are installed, and all copies of the library share them.
 *
 * 1. A wrapper changes no value and no error. `Date` and `Math.random` are never touched.
 * 2. A draw can be missed: if code has kept the original function, or cuts its ids from bytes that it has drawn earlier.
 */
import * as Fiber from "effect/Fiber"
import nodeCrypto from "node:crypto"
import { syncBuiltinESMExports } from "node:module"
import { optionalReference } from "../runtime/optionalReference.ts"
import { sharedValue } from "./acrossCopies.ts"

export interface Draw {
  /** The function that was called, such as "crypto.randomUUID". */
  readonly source: string
  /** The id, or `undefined` for random bytes or a random number. */
  readonly id: string | Uint8Array | undefined
}

/** It is called inside the drawing fiber, and must not throw. */
export const DrawListener = optionalReference<(fiber: Fiber.Fiber<unknown, unknown>, draw: Draw) => void>(
  "DrawListener"
)

const ID_FUNCTIONS = ["randomUUID", "randomUUIDv7"]

const shared = sharedValue("randomDraws", () => ({ isInstalled: false, unreportedDepth: 0 }))

/** Runs synchronous code whose draws no listener is told of. */
export const unreported = <A>(task: () => A): A => {
  shared.unreportedDepth++
  try {
    return task()
  } finally {
    shared.unreportedDepth--
  }
}

export const reportDraw = (draw: Draw): void => {
  const fiber = Fiber.getCurrent()
  if (shared.unreportedDepth === 0) fiber?.getRef(DrawListener)?.(fiber, draw)
}

const wrap = (owner: object, name: string): void => {
  const original: unknown = Reflect.get(owner, name)
  // Bun and Deno lack the newest of these functions.
  if (typeof original !== "function") return
  const [source, makesId] = [`crypto.${name}`, ID_FUNCTIONS.includes(name)]
  const apply = (target: Function, self: unknown, args: ReadonlyArray<unknown>): unknown => {
    const value = unreported(() => Reflect.apply(target, self, args))
    reportDraw({ source, id: makesId ? value : undefined })
    return value
  }
  // Unlike an assignment, this does not throw if the owner is frozen.
  Reflect.set(owner, name, new Proxy(original, { apply }))
}

/** Installs the wrappers, unless the process has them. */
export const observeDraws = (): void => {
  if (shared.isInstalled) return
  shared.isInstalled = true
  for (const name of [...ID_FUNCTIONS, "randomBytes", "randomFillSync", "randomInt"]) wrap(nodeCrypto, name)
  for (const name of ["randomUUID", "getRandomValues"]) wrap(Object.getPrototypeOf(globalThis.crypto), name)
  // Updates the bindings of `import { randomUUID } from "node:crypto"`.
  syncBuiltinESMExports()
}
