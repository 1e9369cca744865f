/**
 * Suggestions for a name that does not exist: the existing names, ranked by edit distance.
 *
 * Suggest only names that the application's code defines. The id, address or tenant that is closest to a missing one is
 * that of another customer, and an operator would then change the wrong object.
 */

/** Maximum number of names that are compared. */
const MAX_CANDIDATES = 2_500

const MAX_SUGGESTIONS = 5

/** The distance is quadratic in the length, so only this many characters after the common prefix are compared. */
const COMPARED_CHARS = 64

/** Returns the edit distance. Swapping two adjacent characters counts as one edit. */
const editDistance = (a: string, b: string): number => {
  let beforePrevious: Array<number> = []
  let previous = Array.from({ length: b.length + 1 }, (_, j) => j)
  for (let i = 1; i <= a.length; i++) {
    const row = [i]
    for (let j = 1; j <= b.length; j++) {
      const replacementCost = a[i - 1] === b[j - 1] ? 0 : 1
      const edited = Math.min(previous[j]! + 1, row[j - 1]! + 1, previous[j - 1]! + replacementCost)
      const hasPairs = i > 1 && j > 1
      const isSwap = hasPairs && a[i - 1] === b[j - 2] && a[i - 2] === b[j - 1]
      row.push(isSwap ? Math.min(edited, beforePrevious[j - 2]! + 1) : edited)
    }
    beforePrevious = previous
    previous = row
  }
  return previous[b.length]!
}

const distance = (a: string, b: string): number => {
  let start = 0
  while (start < a.length && a[start] === b[start]) start++
  const compared = (text: string) => text.slice(start, start + COMPARED_CHARS).toLowerCase()
  return editDistance(compared(a), compared(b))
}

/** Returns the other names, closest to `wanted` first. Case is ignored. */
const sortByDistance = (wanted: string, names: ReadonlyArray<string>): ReadonlyArray<string> =>
  Array.from(new Set(names.slice(0, MAX_CANDIDATES)), (name) => ({ name, distance: distance(wanted, name) }))
    .filter(({ name }) => name !== wanted)
    .toSorted((a, b) => a.distance - b.distance)
    .map(({ name }) => name)

/** Returns the names of which `wanted` is likely to be a misspelling: at most a third of their characters differ. */
export const similarNames = (wanted: string, names: ReadonlyArray<string>): ReadonlyArray<string> =>
  sortByDistance(wanted, names).slice(0, MAX_SUGGESTIONS).filter((name) => 3 * distance(wanted, name) <= name.length)

/** Returns a suffix for an error message that names the first suggestion, or an empty string if there is none. */
export const formatSuggestion = (suggestions: ReadonlyArray<string> | undefined): string =>
  suggestions?.[0] === undefined ? "" : `. The closest existing name is ${suggestions[0]}`
