/** Shortens a stored error to one line for a list. The dashboard's page bundles this file, so it imports nothing. */

/** How Effect describes a promise that has rejected or a function that has thrown. It says nothing of the reason. */
const WRAPPER = /(?:UnknownError: )?An error occurred in Effect\.\w+(: |$)/

/** A line that begins a cause, as Effect prints it, and as the stack of a workflow's defect has it. */
const CAUSE = /^(?: +\[cause]|Caused by): (.+?)(?: \{)?$/

export const isWrapper = (line: string): boolean => WRAPPER.test(line)

/** Returns the first line of an error, with the causes of Effect's wrapper in the place of that wrapper. */
export const summarizeError = (text: string): string => {
  const [first = "", ...rest] = text.trimStart().split("\n")
  const [wrapper, separator] = WRAPPER.exec(first) ?? []
  if (wrapper === undefined) return first
  // The error of a projection already has its causes in the same line.
  if (separator !== "") return first.replace(wrapper, "")
  // The first brace that is not indented ends the causes. Another error can follow it.
  const end = rest.indexOf("}")
  const causes = (end === -1 ? rest : rest.slice(0, end)).flatMap((line) => CAUSE.exec(line)?.[1] ?? [])
  const reasons = causes.filter((cause) => !isWrapper(cause)).join(", caused by ")
  return reasons === "" ? first : first.replace(wrapper, () => reasons)
}
