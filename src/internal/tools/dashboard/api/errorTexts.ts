/**
 * Ends each stored error in a response before the first server or execution that the viewer may not read. The error of
 * a visible object can be about a denied one: a job fails because a server's queue is full, or a projection because a
 * server's event cannot be decoded. Such a message of the library starts with the address and a colon.
 *
 * Errors are stored as text, often inside the application's own, so this module looks for the notation of addresses.
 * It also removes the ids of denied children from the plan and the refusal of a retry.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { isPlainObject } from "../../../base/platform/realms.ts"
import { validateTuid } from "../../../server/storage/tuid.ts"
import { formatAddress } from "../../../workflows/storage/layout.ts"
import { parseElement } from "../../admin/display/tupleSyntax.ts"
import type { MayRead } from "../../admin/operation/operation.ts"
import { DENIED_ERROR, serverSubject, type Subject } from "../../admin/problems/problem.ts"
import { formatChild } from "../../admin/workflows/retryPlan.ts"

/** The properties of rows and pages that hold the text of an error. */
const ERROR_FIELDS: ReadonlySet<string> = new Set(["error", "cause", "defect", "message", "stack"])

const QUOTED = String.raw`"(?:[^"\\]|\\.){0,500}"`

/** Captures the quoted name of a workflow and the quoted id of its execution. */
const EXECUTION = formatAddress({ workflow: "", id: "" }).replaceAll(`""`, () => `(${QUOTED})`)

/** Captures the name of a definition and a tuid, as in `Cart ["cart",7]`. */
const SERVER = String.raw`((?:(?!: ).){1,200}?) (\[(?:${QUOTED}|[^"\s]){0,500}?\])`

/** Matches at the start of a line or after a colon. All repetitions are bounded, because an error can quote untrusted input. */
const ADDRESS = new RegExp(`(?<=^|: )(?:${EXECUTION}|${SERVER}): `, "gm")

const parse = (text = "") => Result.getOrUndefined(parseElement(text))

const toSubject = ([, workflow, id, definition, tuid = ""]: RegExpExecArray): Subject | undefined => {
  if (definition === undefined) return { _tag: "Execution", workflow: String(parse(workflow)), id: String(parse(id)) }
  const isValidTuid = validateTuid(parse(tuid)) === undefined
  return isValidTuid ? serverSubject(definition, { text: tuid, elements: [] }) : undefined
}

const redactText = Effect.fnUntraced(function*(text: string, mayRead: MayRead) {
  for (const match of text.matchAll(ADDRESS)) {
    const subject = toSubject(match)
    if (subject !== undefined && !(yield* mayRead(subject))) {
      return `${text.slice(0, match.index)}${DENIED_ERROR}`
    }
  }
  return text
})

/** Captures the quoted workflow and id of a child. They have no bound, so that a long id cannot escape the check. */
const CHILD = new RegExp(formatChild({ workflow: "", id: "" }).replaceAll(`""`, String.raw`("(?:[^"\\]|\\.)*")`), "g")

/** Names each child that the viewer may not read only by its workflow. */
export const redactChildren = Effect.fnUntraced(function*(text: string, mayRead: MayRead) {
  let redacted = text
  for (const match of text.matchAll(CHILD)) {
    if (!(yield* mayRead(toSubject(match)!))) redacted = redacted.replace(match[0], () => `child workflow ${match[1]}`)
  }
  return redacted
})

/** Returns a copy of a response with its errors redacted. The response can be shared, so it is not changed. */
export const redactErrors = <A>(body: A, mayRead: MayRead): Effect.Effect<A> =>
  Effect.suspend(() => {
    const errors: Array<readonly [row: Record<string, unknown>, field: string]> = []
    const copy = (value: unknown): unknown => {
      if (Array.isArray(value)) return value.map(copy)
      if (!isPlainObject(value)) return value
      // A stored value belongs to its row, and is shown as it is.
      if (value._tag === "Shown") return value
      const row = Object.fromEntries(Object.entries(value).map(([field, item]) => [field, copy(item)]))
      for (const field of ERROR_FIELDS) if (typeof row[field] === "string") errors.push([row, field])
      return row
    }
    const result = copy(body) as A
    const redact = ([row, field]: typeof errors[number]) =>
      Effect.map(redactText(row[field] as string, mayRead), (text) => {
        row[field] = text
      })
    return Effect.as(Effect.forEach(errors, redact), result)
  })
