/**
 * Makes small, storable copies of a handler's errors. The state of a job's retry `Schedule` cannot be stored, so a
 * process rebuilds it by giving the schedule the job's earlier errors again (`retry.ts`). Without these snapshots, a
 * schedule that tests its errors, as for the status 429, would not reach the same state. A snapshot has what a schedule
 * usually tests: the class, the tag, the message, and fields such as a status or a delay.
 *
 * An SDK's error can contain its request, with credentials. A snapshot therefore has strings only where the log has
 * them: in the fields of the error itself and of its causes.
 */
import * as Duration from "effect/Duration"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { sanitizeText } from "../../base/diagnostics/sanitize.ts"

/** An object is the name of its class and its fields. A `Duration` is its milliseconds in an array. */
export type ErrorSnapshot =
  | string
  | number
  | boolean
  | null
  | readonly [millis: number]
  | readonly [className: string, fields: Readonly<Record<string, ErrorSnapshot>>]

const MAX_DEPTH = 3
const MAX_FIELDS = 24
const MAX_NAME_CHARS = 40
const MAX_STRING_CHARS = 100

/** Fields that are often inherited or not enumerable. */
const USUAL_FIELDS = ["_tag", "name", "message", "status", "cause"]

/** Maximum number of classes that the process remembers. */
const MAX_CLASSES = 1_000

/** The prototypes of the errors that this process has seen, by job type and class name. They make `instanceof` work. */
const prototypes = new Map<string, object>()

const rememberClass = (typeKey: string, value: object): string => {
  const prototype = Object.getPrototypeOf(value)
  if (prototype === null || prototype === Object.prototype) return ""
  const name = sanitizeText(prototype.constructor.name, MAX_NAME_CHARS)
  if (prototypes.size >= MAX_CLASSES) prototypes.clear()
  prototypes.set(`${name} ${typeKey}`, prototype)
  return name
}

/** `typeKey` identifies the job type. Never throws. */
export const takeSnapshot = (typeKey: string, error: unknown): ErrorSnapshot => {
  let remainingFields = MAX_FIELDS
  const copy = (value: unknown, depth: number, keepsText: boolean): ErrorSnapshot | undefined => {
    if (typeof value === "boolean" || value === null) return value
    if (typeof value === "number") return Number.isFinite(value) ? value : undefined
    if (typeof value === "string") return keepsText ? sanitizeText(value, MAX_STRING_CHARS) : undefined
    if (Duration.isDuration(value)) return Duration.isFinite(value) ? [Duration.toMillis(value)] : undefined
    if (typeof value !== "object" || depth >= MAX_DEPTH || Array.isArray(value) || ArrayBuffer.isView(value)) return
    const entries = [...new Set([...USUAL_FIELDS, ...Object.keys(value).slice(0, MAX_FIELDS)])]
      .filter((name) => name.length <= MAX_NAME_CHARS && /^[a-z_][\w-]*$/i.test(name) && name !== "__proto__")
      .map((name) => [name, tryOr(() => Reflect.get(value, name), undefined)] as const)
      // Nested objects come last, so that they cannot use up the fields.
      .sort(([, a], [, b]) => Number(typeof a === "object") - Number(typeof b === "object"))
    const fields: Record<string, ErrorSnapshot> = {}
    for (const [name, field] of entries) {
      if (remainingFields <= 0) break
      const isLogged = keepsText && (typeof field !== "object" || name === "cause" || name === "reason")
      const copied = tryOr(() => copy(field, depth + 1, isLogged || name === "_tag"), undefined)
      if (copied === undefined) continue
      fields[name] = copied
      remainingFields--
    }
    return [rememberClass(typeKey, value), fields]
  }
  return tryOr(() => copy(error, 0, true), undefined) ?? null
}

/** Returns an object with the snapshot's fields. It has the original class if this process has seen an error of that class. */
export const restoreSnapshot = (typeKey: string, snapshot: ErrorSnapshot): unknown => {
  if (typeof snapshot !== "object" || snapshot === null) return snapshot
  if (snapshot.length === 1) return Duration.millis(snapshot[0])
  const [className, fields] = snapshot
  const restored = Object.create(prototypes.get(`${className} ${typeKey}`) ?? Object.prototype)
  for (const [name, field] of Object.entries(fields)) {
    Object.defineProperty(restored, name, { value: restoreSnapshot(typeKey, field), enumerable: true })
  }
  return restored
}
