/** Names a stored field that a schema does not declare, without showing a key that may be data or part of a secret. */
import type * as Schema from "effect/Schema"
import type { Step } from "../encoding/unknownFields.ts"
import { getMask } from "../redaction/deriveMask.ts"
import { child } from "../redaction/mask.ts"

/** A struct can replace a record, whose keys are data. So a name that resembles an id or an address is not shown. */
const FIELD_NAME = /^(?!.*\d{3})[\p{L}_$][\p{L}\d_$ -]{0,63}$/u

/**
 * Formats the path of an undeclared field, with `*` for each key that may be data. The last key is not in the schema, so
 * it is shown only if it looks like a field's name and is not inside a redacted value.
 */
export const formatFieldPath = (schema: Schema.Top, path: ReadonlyArray<Step>): string => {
  const parent = path.slice(0, -1).reduce((mask, { key }) => child(mask, key), getMask(schema))
  const mayShowLast = !parent.includes("secret") && FIELD_NAME.test(path.at(-1)!.key)
  return path.map(({ isField, key }, index) => isField && (index < path.length - 1 || mayShowLast) ? key : "*").join(
    "."
  )
}
