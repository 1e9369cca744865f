/**
 * Validates the filter options of operations that delete. Unknown options are rejected, because ignoring one would
 * widen the selection.
 */
import { formatArgument } from "../diagnostics/formatValue.ts"
import { isPlainObject } from "../platform/realms.ts"
import { findUnknownOption, type OptionPlaces } from "./unknownOptions.ts"

/**
 * Returns the problem with `options`, or `undefined` if it is a plain object that has only `allowedNames` as
 * properties.
 */
export const validateFilterOptions = (
  options: unknown,
  allowedNames: ReadonlyArray<string>,
  places?: OptionPlaces
): { readonly option: string; readonly problem: string } | undefined => {
  if (!isPlainObject(options)) {
    return { option: "options", problem: `must be a plain object, not ${formatArgument(options)}` }
  }
  return findUnknownOption(options, allowedNames, places)
}
