/** Helpers for the tuple and subspace tests. */
import { assert } from "@effect/vitest"
import * as Tuple from "../../../../src/Tuple.ts"
import { byTier } from "../../../support/tier.ts"

export const hex = (bytes: Uint8Array): string => Buffer.from(bytes).toString("hex")

export const fromHex = (text: string): Uint8Array => new Uint8Array(Buffer.from(text.replaceAll(" ", ""), "hex"))

export const concat = (...parts: ReadonlyArray<Uint8Array>): Uint8Array => new Uint8Array(Buffer.concat(parts))

export const runs = (count: number) => ({
  arbitrary: { runs: byTier({ quick: Math.ceil(count / 10), full: count }), size: 60 }
})

export const catchTupleError = (run: () => unknown): Tuple.TupleError => {
  try {
    run()
  } catch (error) {
    assert.instanceOf(error, Tuple.TupleError)
    return error
  }
  return assert.fail("expected a TupleError, but nothing was thrown")
}

export const loneSurrogate = /\p{Surrogate}/u

const isCanonicalNan = (element: Tuple.Double): boolean => Number.isNaN(element.value) && element.nanBits === undefined

/** Returns the value that an element has after a round trip through `pack` and `unpack`. */
export const normalize = (element: Tuple.Element): Tuple.Element => {
  if (element === 0) return 0
  if (typeof element === "bigint") {
    const fits = element >= BigInt(Number.MIN_SAFE_INTEGER) && element <= BigInt(Number.MAX_SAFE_INTEGER)
    return fits ? Number(element) : element
  }
  if (element instanceof Tuple.Double) {
    const staysWrapped = Number.isSafeInteger(element.value) ||
      (Number.isNaN(element.value) && !isCanonicalNan(element))
    return staysWrapped ? element : element.value
  }
  return Array.isArray(element) ? element.map(normalize) : element
}
