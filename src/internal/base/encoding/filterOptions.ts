/**
 * Validates the filter options of operations that delete. Unknown options are rejected, because ignoring one would
 * widen the selection.
 */
import { formatValue } from "../diagnostics/formatValue.ts"
import { isPlainObject } from "../runtime/realms.ts"

/**
 * Returns the problem with `options`, or `undefined` if it is a plain object that has only `allowedNames` as
 * properties.
 */
export const validateFilterOptions = (
  options: unknown,
  allowedNames: ReadonlyArray<string>
): { readonly option: string; readonly problem: string } | undefined => {
  if (!isPlainObject(options)) {
    return { option: "options", problem: `must be a plain object, not ${formatValue(options)}` }
  }
  const option = Object.keys(options).find((name) => !allowedNames.includes(name))
  return option === undefined
    ? undefined
    : { option, problem: `is not a known option. Valid options are ${allowedNames.join(", ")}` }
}
