/**
 * Recognizes keys and values for a test that injects a fault, counts, or asserts that a row is absent. A plain search for
 * a text stops matching when the library renames or encodes that text, and the test then passes without testing.
 */
import { Tuple } from "effect-dgen"
import { onTestFinished } from "vitest"
import type { AnySpace, AnyTable } from "../../src/internal/store/table/table.ts"

/** Returns a predicate like `isMatch`, and fails the current test at its end unless the predicate has returned true. */
export const mustMatch = <A>(description: string, isMatch: (value: A) => boolean): (value: A) => boolean => {
  const error = new Error(`Nothing matched ${description}, so the test did not exercise the case that it describes.`)
  let hasMatched = false
  onTestFinished(({ task }) => {
    if (!hasMatched && task.result?.state === "pass") throw error
  })
  return (value) => {
    if (!isMatch(value)) return false
    hasMatched = true
    return true
  }
}

/** Recognizes a key or a value that contains `text`. It must match, so call it before a removal too. */
export const containing = (text: string): (bytes: Uint8Array) => boolean =>
  mustMatch(`"${text}"`, (bytes) => Buffer.from(bytes).includes(text))

/**
 * Recognizes the packed or unpacked keys that contain the declared name of one of the tables or spaces. It follows a
 * rename and need not match, so it can show that a row is absent.
 */
export const inTable = (...tables: ReadonlyArray<AnyTable | AnySpace>): (key: Uint8Array | Tuple.Tuple) => boolean => {
  const names = tables.map(({ name }) => Buffer.from(Tuple.pack(name)))
  return (key) => names.some((name) => Buffer.from(key instanceof Uint8Array ? key : Tuple.pack(key)).includes(name))
}
