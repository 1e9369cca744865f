/**
 * Finds the part of a value that JSON cannot represent, such as a `Date`, so that an error can name its field. Effect
 * checks a `Schema.Unknown` or a `Schema.Json` as a whole, and does not say which part is wrong.
 */
import * as Schema from "effect/Schema"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { isPlainObject } from "../platform/realms.ts"
import { MAX_DEPTH } from "./codecError.ts"

/** The message of Effect's issue. */
export const EXPECTED_JSON = "Expected JSON value"

const isJson = Schema.is(Schema.Json)

/** Names the kind of a value, and nothing of its contents. */
const describeKind = (value: unknown): string => {
  if (value === undefined || typeof value === "number") return String(value)
  return typeof value === "object" ? `an instance of ${value!.constructor.name}` : `a ${typeof value}`
}

interface NonJson {
  readonly path: ReadonlyArray<PropertyKey>
  readonly kind: string
}

/** Searches below `start`. Returns `undefined` if `root` has no such path, as when a schema has transformed it. */
export const findNonJson = (root: unknown, start: ReadonlyArray<PropertyKey>): NonJson | undefined =>
  tryOr(() => {
    let value: any = root
    for (const key of start) {
      if (!(key in value)) return undefined
      value = value[key]
    }
    const path = [...start]
    const ancestors = new Set<unknown>()
    while (Array.isArray(value) || isPlainObject(value)) {
      if (ancestors.has(value)) return { path, kind: "a circular reference" }
      const parent: any = value
      const keys = Array.isArray(parent) ? Array.from(parent.keys()) : Object.keys(parent)
      const key = keys.find((key) => !isJson(parent[key]))
      if (key === undefined || path.length >= MAX_DEPTH) return undefined
      ancestors.add(parent)
      path.push(key)
      value = parent[key]
    }
    return isJson(value) ? undefined : { path, kind: describeKind(value) }
  }, undefined)
