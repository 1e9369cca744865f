/** Shortens a stored error to one line for a list. The dashboard's page bundles this file, so it imports nothing. */

/** How Effect describes a promise that has rejected or a function that has thrown. It says nothing of the reason. */
const WRAPPER = /UnknownError: An error occurred in Effect\.\w+$/

/** Returns the first line of an error, with the causes of Effect's wrapper in the place of that wrapper. */
export const summarizeError = (text: string): string => {
  const [first = "", ...rest] = text.trimStart().split("\n")
  if (!WRAPPER.test(first)) return first
  // The first brace that is not indented ends the causes. Another error can follow it.
  const end = rest.indexOf("}")
  const causes = (end === -1 ? rest : rest.slice(0, end)).flatMap((line) =>
    /^ +\[cause]: (.+?)(?: \{)?$/.exec(line)?.[1] ?? []
  )
  return causes.length === 0 ? first : first.replace(WRAPPER, () => causes.join(", caused by "))
}
