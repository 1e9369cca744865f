/**
 * Finds the stored fields that a new schema would ignore, for `Deployment.check`. If the optional field `note` is
 * renamed to `comment`, old values still decode, but without their note, so decoding alone would not show the problem.
 */
import type * as Schema from "effect/Schema"
import { formatFieldPath } from "../../base/display/fieldPath.ts"
import { getSchemaShape, visitUnknownFields } from "../../base/encoding/unknownFields.ts"
import type { Problem } from "./report.ts"

/** Maximum number of fields that are named for one value. */
const MAX_FIELDS = 20

/**
 * Returns a cause for each ignored field of `data`, a JSON value that `schema` decodes. `subject` names the value, and
 * `schema` is undefined for a message or an action that has no payload. A `null` is how `undefined` is stored.
 */
export const describeIgnored = (
  subject: string,
  schema: Schema.Constraint | undefined,
  data: unknown
): Array<string> => {
  const codec = schema as Schema.Codec<unknown, unknown> | undefined
  const paths = new Set<string>()
  if (codec === undefined) {
    return data === null || data === undefined ? [] : [`${subject} is stored, and the code declares none`]
  }
  visitUnknownFields(getSchemaShape(codec), data, (path, value, isKept) => {
    if (!isKept && value !== null && paths.size < MAX_FIELDS) paths.add(formatFieldPath(codec, path))
  })
  return Array.from(paths, (path) => `${subject} has the stored field "${path}", which its schema ignores`)
}

/** A dead letter or a dead job keeps its kind, because its fields matter only if it is requeued. */
export const toIgnoredProblems = (
  { example, kind, name }: Omit<Problem, "cause">,
  causes: Iterable<string>
): Array<Problem> =>
  Array.from(new Set(causes), (cause) => ({
    kind: kind === "deadLetter" || kind === "deadJob" ? kind : "ignoredField",
    name,
    cause,
    example
  }))
