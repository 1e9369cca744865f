/** Options that select what an operation deletes. One that was ignored would widen the selection, so none is ignored. */
import { formatValue } from "../diagnostics/formatValue.ts"

/** What is wrong with `options`, unless it is a plain object whose properties are all `known`. */
export const validateFilterOptions = (
  options: unknown,
  allowedNames: ReadonlyArray<string>
): { readonly option: string; readonly problem: string } | undefined => {
  if (!isPlainObject(options)) return { option: "options", problem: `must be a plain object, not ${formatValue(options)}` }
  const option = Object.keys(options).find((name) => !allowedNames.includes(name))
  return option === undefined ? undefined : { option, problem: `is unknown: the options are ${allowedNames.join(", ")}` }
}

const isPlainObject = (value: unknown): value is object => {
  if (typeof value !== "object" || value === null) return false
  const prototype: unknown = Object.getPrototypeOf(value)
  return prototype === null || Object.getPrototypeOf(prototype) === null
}
